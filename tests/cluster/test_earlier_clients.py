"""Programs that use an earlier release's client keep working when the nodes are upgraded."""

from __future__ import annotations

import asyncio
import subprocess
import sys
from pathlib import Path

from cute_logger.testing.cluster import ProcessCluster
from support.builds import (
    LEVEL_1,
    LEVEL_5,
    LEVEL_6,
    LEVEL_7,
    RELEASE_0_5,
    RELEASE_0_6,
    RELEASE_0_7,
    RELEASE_0_8,
    RELEASE_0_9,
    RELEASE_0_10,
    RELEASE_0_11,
    command_of,
)
from support.extent import extent

PROGRAM = Path(__file__).parents[1] / "builds" / "use.py"


def test_earlier_clients_are_served(tmp_path: Path) -> None:
    node = ProcessCluster(tmp_path, 1)
    node.start()
    try:
        asyncio.run(node.leader())
        between = extent(
            (),
            (
                LEVEL_5,
                LEVEL_6,
                RELEASE_0_5,
                RELEASE_0_6,
                RELEASE_0_7,
                RELEASE_0_8,
                RELEASE_0_9,
                RELEASE_0_10,
            ),
        )
        for build in (LEVEL_1, *between, LEVEL_7, RELEASE_0_11):
            name = build.name.removesuffix(".tar.xz")
            command = [*command_of(build), sys.executable, "-P", str(PROGRAM)]
            done = subprocess.run([*command, node.urls[0], name], capture_output=True, check=False)
            assert done.returncode == 0, done.stderr.decode()
    finally:
        node.stop()
