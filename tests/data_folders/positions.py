"""Positions that the releases stored with `cute ship`.

`positions-VERSION.tar.xz` has the folder of a node in `n1/`, and the shipped files in `files/`: a
log that was rotated twice, once with gzip. `positions-VERSION.json` has the shipped lines.

`make record-release` generates them with the release's code. Never regenerate them: every later
build must continue from these positions.
"""

from __future__ import annotations

from pathlib import Path
from typing import Final

from cute_logger.testing.cluster import ProcessCluster, Site
from support.log_files import numbered, rotate, write
from support.releases import (
    versions,
)

from .histories import run_cute

VERSIONS: Final = versions(since="0.6.0")


async def ship(prefix: tuple[str, ...], url: str, pattern: Path) -> None:
    await run_cute(prefix, "ship", "logs", pattern, "--create", "--host=web-1", f"--server={url}")


async def make(scratch: Path, prefix: tuple[str, ...]) -> tuple[Path, list[str]]:
    """Write files and a node's folder with this prefix; return their parent and the lines."""
    kept = scratch / "kept"
    files = kept / "files"
    files.mkdir(parents=True)
    lines: list[str] = []
    node = ProcessCluster(scratch, 1, sites={"n1": Site("127.0.0.1", kept, prefix)})
    node.start()
    try:
        await node.leader()
        for run, count in enumerate((20, 20, 100)):
            if run:
                rotate(files / "app.log", copies=False, compresses=run == 1)
            lines += write(files / "app.log", numbered(len(lines), count))
            await ship(prefix, node.urls[0], files / "*.log")
    finally:
        node.stop()
    return kept, lines
