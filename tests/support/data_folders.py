"""Copies of data folders: those committed from earlier versions, and those of running nodes."""

from __future__ import annotations

import json
import shutil
import tarfile
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final

from cute_logger.replication.state.settings import with_segment_default

from .tar import extract
from .waiting import until_blocking

COMMITTED: Final = Path(__file__).parents[1] / "data_folders"


def copied(name: str, folder: Path) -> Path:
    """Copy or unpack the committed data folder `name` into `folder`, and return its path."""
    if (packed := COMMITTED / f"{name}.tar.xz").exists():
        extract(packed, folder)
        return folder / name
    return Path(shutil.copytree(COMMITTED / name, folder / name))


def copy_running(folder: Path, copy: Path) -> None:
    """Copy the folder of a running node as a crash would leave it.

    The copy is retried until the node has changed no file during it.
    """

    def is_copied() -> bool:
        shutil.rmtree(copy, ignore_errors=True)
        try:
            shutil.copytree(folder, copy)
            return contents(copy) == contents(folder)
        except shutil.Error, FileNotFoundError:  # a file was renamed or removed
            return False

    until_blocking(is_copied)


def commit(name: str, folder: Path, facts: object) -> None:
    """Pack `folder` for `copied`, and store `facts` for `facts_of`."""
    with tarfile.open(COMMITTED / f"{name}.tar.xz", "w:xz") as archive:
        archive.add(folder, name)
    text = json.dumps(facts, separators=(",", ":"), ensure_ascii=False)
    (COMMITTED / f"{name}.json").write_text(text + "\n")


def is_committed(name: str) -> bool:
    """Return whether `commit` has finished for `name`."""
    return (COMMITTED / f"{name}.json").exists()


def stored_settings(config: Mapping[str, Any]) -> dict[str, Any]:
    """Return a description's settings with -1 for a compacted stream's default `segment.ms`."""
    stored = {**config, "segment.ms": -1}
    return stored if with_segment_default(stored) == config else dict(config)


def facts_of(name: str) -> Any:
    """Return what the node reported about its contents when the data folder `name` was made."""
    return json.loads((COMMITTED / f"{name}.json").read_text())


def flip(path: Path, position: int, bit: int = 4) -> None:
    data = bytearray(path.read_bytes())
    data[position] ^= 1 << bit
    path.write_bytes(data)


def contents(folder: Path) -> dict[str, tuple[int, bytes]]:
    """Return every file in the folder with its modification time and its bytes."""
    files = sorted(path for path in folder.rglob("*") if path.is_file())
    return {
        str(path.relative_to(folder)): (path.stat().st_mtime_ns, path.read_bytes())
        for path in files
    }
