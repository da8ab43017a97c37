"""Programs that use an earlier release's client keep working when the nodes are upgraded."""

from __future__ import annotations

import asyncio
import subprocess
import sys
from pathlib import Path

from cute_logger.testing.cluster import ProcessCluster
from support.builds import (
    LEVEL_1,
    LEVEL_7,
    command_of,
)
from support.extent import extent
from support.releases import BY_VERSION, NEWEST, RELEASES

PROGRAM = Path(__file__).parents[1] / "builds" / "use.py"


def test_earlier_clients_are_served(tmp_path: Path) -> None:
    node = ProcessCluster(tmp_path, 1)
    node.start()
    try:
        asyncio.run(node.leader())
        for build in extent((LEVEL_1, LEVEL_7, BY_VERSION[NEWEST]), RELEASES):
            name = f"release-{build}"
            command = [*command_of(build), sys.executable, "-P", str(PROGRAM)]
            done = subprocess.run([*command, node.urls[0], name], capture_output=True, check=False)
            assert done.returncode == 0, done.stderr.decode()
    finally:
        node.stop()
