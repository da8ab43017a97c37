"""Helpers that run `cute backup follow` as a process, and wait for its archive."""

from __future__ import annotations

import asyncio
import os
import subprocess
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path

from cute_logger.client import AsyncClient
from cute_logger.commands.backup.archive import Archive
from cute_logger.commands.backup.location import Folder
from cute_logger.testing.cluster import CUTE
from support.waiting import DEADLINE_S


def pieces_in(location: Path) -> list[Path]:
    """Return the archive's finished files at `location`, sorted by cluster and then by age."""
    files = (each for each in location.glob("archive/*/**/*") if each.is_file())
    return sorted(each for each in files if each.suffix != ".partial")


async def until_archived(location: Path, client: AsyncClient) -> int:
    """Wait until the archive has everything acknowledged so far; return that Raft index."""
    index = (await client.read_log_page("none", consistency="linearizable")).index
    cluster_id = (await client.cluster()).cluster_id
    folder = Folder(str(location))
    async with asyncio.timeout(DEADLINE_S):
        while True:
            if any(each.last >= index for each in Archive(folder, cluster_id).pieces):
                return index
            await asyncio.sleep(0.02)


@contextmanager
def following(
    url: str | Path, log: Path, variables: Mapping[str, str], *options: str
) -> Iterator[subprocess.Popen[bytes]]:
    """Run `cute backup follow`, with its messages appended to `log`, and kill it afterwards."""
    with log.open("ab") as file:
        process = subprocess.Popen(
            [*CUTE, "backup", "follow", str(url), *options],
            stdin=subprocess.DEVNULL,
            stderr=file,
            env={**os.environ, **variables},
        )
    try:
        yield process
    except TimeoutError as error:
        error.add_note(f"the archiver's exit code is {process.poll()}:\n{log.read_text()[-2000:]}")
        raise
    finally:
        process.kill()
        process.wait()
