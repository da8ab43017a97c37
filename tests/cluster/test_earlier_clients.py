"""Programs that use the newest release's client keep working when the nodes are upgraded."""

from __future__ import annotations

import asyncio
import subprocess
import sys
from pathlib import Path

from cute_logger.testing.cluster import ProcessCluster
from support.builds import command_of
from support.releases import BY_VERSION, NEWEST

PROGRAM = Path(__file__).parents[1] / "builds" / "use.py"


def test_released_client_is_served(tmp_path: Path) -> None:
    node = ProcessCluster(tmp_path, 1)
    node.start()
    try:
        asyncio.run(node.leader())
        command = [*command_of(BY_VERSION[NEWEST]), sys.executable, "-P", str(PROGRAM)]
        done = subprocess.run([*command, node.urls[0], "orders"], capture_output=True, check=False)
        assert done.returncode == 0, done.stderr.decode()
    finally:
        node.stop()
