"""Searches of a topic keep the order of the newest release while its client or node takes part."""

from __future__ import annotations

import asyncio
import subprocess
import sys
from pathlib import Path

import pytest

from cute_logger.testing.cluster import ProcessCluster, Site
from support.builds import command_of
from support.releases import BY_VERSION, NEWEST

PROGRAM = Path(__file__).parents[1] / "builds" / "searches.py"
BY_PARTITION, BY_TIME = "14623705", "23714605"


@pytest.mark.parametrize("released", ["client", "node"])
def test_each_match_is_returned_with_its_partition(tmp_path: Path, released: str) -> None:
    prefix = command_of(BY_VERSION[NEWEST])
    sites = {"n1": Site("127.0.0.1", tmp_path, prefix)} if released == "node" else {}
    node = ProcessCluster(tmp_path, 1, sites=sites)
    node.start()
    try:
        asyncio.run(node.leader())
        python = [*(prefix if released == "client" else ()), sys.executable, "-P"]
        command = [*python, str(PROGRAM), node.urls[0]]
        done = subprocess.run(command, capture_output=True, text=True, check=False)
    finally:
        node.stop()
    assert done.stdout.split() == [BY_PARTITION, BY_PARTITION, BY_TIME], done.stderr
