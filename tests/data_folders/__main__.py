"""Record the newest release in `support/releases.py`: `make record-release`.

The release's own code writes a data folder, backups, an archive, a history and the positions of
`cute ship`. Existing data is never replaced, so an interrupted run can be repeated. The part of its
surface that its manual shows replaces the previous release's.
"""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Awaitable, Callable
from pathlib import Path
from tempfile import TemporaryDirectory

from support.builds import command_of
from support.data_folders import commit, is_committed
from support.releases import NO_HISTORY, RELEASES, Release, has_history, unpack
from support.surface import released
from support.surface.builds import facts_of
from support.surface.manual import Manual

from . import archives, backups, histories, level_7, positions


async def record_data(release: Release) -> None:
    version, prefix = release.version, command_of(release)
    await record(f"release-{version}", lambda scratch: level_7.make(scratch, prefix))
    await record(f"backups-{version}", lambda scratch: backups.make(scratch, version))
    await record(f"archive-{version}", lambda scratch: archives.make(scratch, version))
    await record(f"history-{version}", lambda scratch: histories.make(scratch, prefix))
    await record(f"positions-{version}", lambda scratch: positions.make(scratch, prefix))


async def record(name: str, make: Callable[[Path], Awaitable[tuple[Path, object]]]) -> None:
    """Store the folder and the facts that `make` returns, unless `name` exists."""
    if is_committed(name):
        sys.stdout.write(f"{name}: exists\n")
        return
    with TemporaryDirectory() as scratch:
        commit(name, *await make(Path(scratch)))
    sys.stdout.write(f"{name}: recorded\n")


def record_surface(release: Release) -> None:
    with TemporaryDirectory() as data, TemporaryDirectory() as pages:
        unpack(release, Path(pages), "*.md", "docs/*.json")
        released.record(facts_of(Path(data), command_of(release)), Manual(Path(pages)))
    sys.stdout.write(f"surface of {release}: recorded\n")


def main() -> None:
    if not has_history():
        sys.exit(f"recording a release {NO_HISTORY}")
    newest = RELEASES[-1]
    record_surface(newest)
    asyncio.run(record_data(newest))


if __name__ == "__main__":
    main()
