"""`cute ship` continues from the positions of any release, and alternates with the newest one."""

from __future__ import annotations

from pathlib import Path

import pytest
from data_folders.positions import VERSIONS, ship

from cute_logger import Client
from cute_logger.testing.cluster import ProcessCluster, Site
from support.builds import command_of
from support.data_folders import copied, facts_of
from support.extent import sampled
from support.log_files import messages, numbered, rotate, write
from support.releases import BY_VERSION, NEWEST


@pytest.mark.parametrize("version", sampled(VERSIONS, [VERSIONS[0], NEWEST]))
async def test_positions_of_a_release_are_continued(version: str, tmp_path: Path) -> None:
    """The unpacked files have new paths and inodes, so only their contents identify them."""
    kept, lines = copied(f"positions-{version}", tmp_path), facts_of(f"positions-{version}")
    files = kept / "files"
    other = command_of(BY_VERSION[version]) if version == NEWEST else ()
    node = ProcessCluster(kept, 1, sites={"n1": Site("127.0.0.1", kept, ())})
    node.start()
    try:
        await node.leader()
        with Client(node.urls) as log:
            for build in ((), other, ()):
                lines += write(files / "app.log", numbered(len(lines), 20))
                await ship(build, node.urls[0], files / "*")
                assert sorted(messages(log)) == sorted(lines)
                lines += write(files / "app.log", numbered(len(lines), 3))
                rotate(files / "app.log", copies=False, compresses=True)
    finally:
        node.stop()
