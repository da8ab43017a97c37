"""The tests here run under both stand-ins on Linux, and directly on macOS and Windows.

Windows needs `--confcutdir tests/platforms`, and the URLs of three nodes in TEST_SERVERS. The tests
delete all streams of that cluster.
"""

from __future__ import annotations

import json
import os
import sys
from collections.abc import Iterator

import pytest

from cute_logger import Client
from cute_logger.common.partitions import topic_of
from support.systems import CUTE, MACOS, WINDOWS, System


@pytest.fixture(scope="module")
def servers(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    """The URLs of `cute up` on macOS."""
    if given := os.environ.get("TEST_SERVERS"):
        yield given
        return
    from support.up import free_port_range  # needs Unix

    port = free_port_range(3)
    ports = [f"--http-port={port}", f"--raft-port={port + 3}"]
    data = f"--data={tmp_path_factory.mktemp('up')}"
    with System(MACOS).started(CUTE, "up", "--json", data, *ports) as up:
        ready = json.loads(up.stdout.readline() or pytest.fail(up.stderr.read()))
        assert ready["ready"], ready
        yield ",".join(node["http"] for node in ready["nodes"])
    assert up.returncode == 0


@pytest.fixture
def log(servers: str) -> Iterator[Client]:
    with Client(servers.split(",")) as client:
        yield client
        for name in sorted({topic_of(each.name) for each in client.streams("*")}):
            client.delete_stream(name)


@pytest.fixture(params=[MACOS, WINDOWS])
def system(request, servers, log, tmp_path, monkeypatch) -> System:
    """Each system in turn, with an empty cluster and an empty current folder."""
    if sys.platform not in ("linux", request.param):
        pytest.skip("a stand-in needs Linux")
    monkeypatch.chdir(tmp_path)
    # The leader comes first, so that a command reads what the previous one wrote.
    cluster = log.cluster()
    nodes = sorted(cluster.nodes, key=lambda node: node.id != cluster.leader)
    return System(request.param, ",".join(node.http for node in nodes))
