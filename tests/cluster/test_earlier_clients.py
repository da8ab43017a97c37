"""Programs that use the newest release's client keep working when the nodes are upgraded."""

from __future__ import annotations

import asyncio
import subprocess
import sys
from pathlib import Path

import pytest

from cute_logger.testing.cluster import ProcessCluster
from support.builds import command_of
from support.releases import BY_VERSION, NEWEST

BUILDS = Path(__file__).parents[1] / "builds"


@pytest.mark.parametrize(("program", "arguments"), [("use.py", ["orders"]), ("topics.py", [])])
def test_released_client_is_served(tmp_path: Path, program: str, arguments: list[str]) -> None:
    node = ProcessCluster(tmp_path, 1)
    node.start()
    try:
        asyncio.run(node.leader())
        python = [*command_of(BY_VERSION[NEWEST]), sys.executable, "-P"]
        command = [*python, str(BUILDS / program), node.urls[0], *arguments]
        done = subprocess.run(command, capture_output=True, check=False)
        assert done.returncode == 0, done.stderr.decode()
    finally:
        node.stop()
