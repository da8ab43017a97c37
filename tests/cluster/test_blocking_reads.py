"""Reads on the calling thread go where `read_from` says, and leave a frozen node."""

from __future__ import annotations

import signal
from time import monotonic

import pytest

from cute_logger.client import Client
from cute_logger.client.transport import caller, connections, endpoints
from cute_logger.client.transport.links.direct import DirectHttp
from cute_logger.testing.cluster import ProcessCluster

DEADLINE_S = 60


async def test_direct_reads_follow_read_from_and_leave_a_frozen_node(
    cluster: ProcessCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(connections, "ATTEMPT_S", 2 * DEADLINE_S)  # only the watch ends a wait
    monkeypatch.setattr(endpoints, "FAR_S", DEADLINE_S)
    send, used = DirectHttp.read, []

    def recorded(connection: DirectHttp, request: bytes, wait_s: float) -> object:
        used.append(connection.node)
        return send(connection, request, wait_s)

    def read_until_direct(log: Client, urls: set[str]) -> None:
        deadline = monotonic() + DEADLINE_S
        used.clear()
        while set(used[-4 * caller.READS_PER_FOLLOWER :]) != urls:
            assert monotonic() < deadline, f"expected direct reads at {urls}, got {set(used)}"
            assert log.get("s", "k", consistency="local").value == b"v"

    monkeypatch.setattr(DirectHttp, "read", recorded)
    leader = await cluster.leader()
    urls = dict(zip(cluster.http, cluster.urls, strict=True))
    frozen, other = urls.keys() - {leader}
    with (
        Client(cluster.urls, timeout=DEADLINE_S, read_from="followers") as rotating,
        Client([urls[frozen], urls[other]], timeout=DEADLINE_S) as steady,
    ):
        rotating.produce("s", b"v", key="k", create=True)
        read_until_direct(rotating, {urls[frozen], urls[other]})
        read_until_direct(steady, {urls[frozen]})
        cluster.signal(signal.SIGSTOP, frozen)
        for log in (rotating, steady):
            used.clear()
            for _ in range(4 * caller.READS_PER_FOLLOWER):
                assert log.get("s", "k", consistency="local").value == b"v"
            assert used.count(urls[frozen]) <= 1
        read_until_direct(rotating, {urls[other]})
