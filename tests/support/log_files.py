"""Log files that grow and rotate, for the tests of `cute ship`."""

from __future__ import annotations

import gzip
import os
import shutil
from collections.abc import Callable
from pathlib import Path

from cute_logger import Client, UnknownStream


def numbered(first: int, count: int) -> list[str]:
    text = "2025-01-31T12:00:00Z INFO shop.cart: order {} was taken, and is waiting for its payment"
    return [text.format(number) for number in range(first, first + count)]


def write(path: Path, lines: list[str]) -> list[str]:
    """Append lines to a file, and return them."""
    with path.open("a") as file:
        file.writelines(f"{line}\n" for line in lines)
    return lines


def messages(log: Client) -> list[str]:
    try:
        return [
            each.json()["message"] for each in log.read_iter("logs", consistency="linearizable")
        ]
    except UnknownStream:
        return []


def rotate(path: Path, copies: bool, compresses: bool, step: Callable[[], object] = bool) -> None:
    """Rotate a file as logrotate does, and call `step` in each intermediate state."""
    for number in range(len([*path.parent.iterdir()]), 0, -1):
        for suffix in ("", ".gz"):
            if os.path.exists(old := f"{path}.{number}{suffix}"):
                os.rename(old, f"{path}.{number + 1}{suffix}")
    first = Path(f"{path}.1")
    if copies:
        _write_in_steps(first, path.read_bytes(), step)
        os.truncate(path, 0)
    else:
        path.rename(first)
        step()
        path.touch()
    step()
    if compresses:
        compress(first, step)


ROTATIONS = ("rename", "rename and gzip", "gzip", "copytruncate", "gzip and truncate")


def rotate_to(path: Path, name: str, method: str, step: Callable[[], object] = bool) -> None:
    """Rotate a file to any name by one of ROTATIONS; call `step` in each intermediate state."""
    target = path.with_name(name)
    if "rename" in method:
        path.rename(target)
        step()
        if "gzip" in method:
            compress(target, step)
    elif "gzip" in method:
        _write_in_steps(Path(f"{target}.gz"), gzip.compress(path.read_bytes()), step)
    else:
        _write_in_steps(target, path.read_bytes(), step)
    if method == "gzip":
        path.unlink()
        step()
    path.write_bytes(b"")
    step()


def compress(path: Path, step: Callable[[], object] = bool) -> None:
    _write_in_steps(Path(f"{path}.gz"), gzip.compress(path.read_bytes()), step)
    shutil.copystat(path, f"{path}.gz")
    path.unlink()


def _write_in_steps(path: Path, data: bytes, step: Callable[[], object]) -> None:
    with path.open("wb", buffering=0) as file:
        for part in (b"", data[: len(data) // 2], data[len(data) // 2 :]):
            file.write(part)
            step()
