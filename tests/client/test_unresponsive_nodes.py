"""The client's wait for an unresponsive node depends on what the other nodes report."""

from __future__ import annotations

import asyncio
import time
from dataclasses import replace
from typing import Any

import pytest

from cute_logger.client import AsyncClient
from cute_logger.client.transport import connections
from cute_logger.client.transport.routing import leader_watch
from cute_logger.client.transport.routing.leader_watch import (
    LEADER_SILENT_S,
    SILENT_S,
    WAITED_S,
    View,
    Waiting,
    reason_to_abandon,
)
from support.scripted_node import Plays, ScriptedNode

pytestmark = pytest.mark.slow

A, B = "http://a:1", "http://b:1"


def waiting(*, term: int = 3, writes: bool = True, since: float = 100.0) -> Waiting:
    return Waiting(A, since, term, writes, give_up=lambda reason: None)


def leaves(view: View, *, heard_at: float = 0.0, now: float = 100.0, **attempt: Any) -> bool:
    return reason_to_abandon(waiting(**attempt), view, heard_at, now) is not None


def test_another_leader_of_a_newer_term_ends_the_wait_at_once() -> None:
    assert leaves(View(B, 4, B))


@pytest.mark.parametrize(
    "view",
    [View(B, 3, B), View(B, 4, None), View(B, 4, A), View(A, 4, B)],
    ids=["the same term", "nobody leads yet", "the node asked leads", "the node asked says so"],
)
def test_wait_continues_without_a_newer_leader(view: View) -> None:
    assert not leaves(view)


def test_other_leader_is_ignored_when_no_term_was_known() -> None:
    assert not leaves(View(B, 4, B), term=0)


def test_silent_node_is_abandoned_for_another_leader() -> None:
    assert leaves(View(B, 3, B), now=100.0 + SILENT_S)
    assert not leaves(View(B, 3, B), now=100.0 + SILENT_S, heard_at=100.1)


def test_a_write_waits_longer_for_the_leader_than_a_read() -> None:
    view, soon = View(B, 3, A), 100.0 + SILENT_S
    assert leaves(view, now=soon, writes=False)
    assert not leaves(view, now=soon)
    assert leaves(view, now=100.0 + LEADER_SILENT_S)
    assert not leaves(view, now=100.0 + LEADER_SILENT_S, heard_at=101.0)


def test_silent_node_is_not_abandoned_for_one_that_is_as_slow() -> None:
    slow = View(B, 3, A, latency_s=1.5)
    assert not leaves(slow, now=101.6, writes=False)
    assert leaves(slow, now=101.75, writes=False)


def test_node_may_delay_a_long_poll() -> None:
    assert not leaves(View(B, 4, B), since=130.0)


def test_overdue_read_is_abandoned_if_the_leader_also_lost_the_node() -> None:
    page = replace(waiting(writes=False), is_held=True)
    assert reason_to_abandon(page, View(B, 3, B, [A]), 0.0, page.since)
    assert not reason_to_abandon(page, View(B, 3, B), 0.0, page.since)
    assert not reason_to_abandon(page, View(B, 3, None, [A]), 0.0, page.since)
    assert not reason_to_abandon(waiting(writes=False), View(B, 3, B, [A]), 0.0, page.since)


@pytest.fixture
def cluster(node: ScriptedNode, second_node: ScriptedNode) -> tuple[ScriptedNode, ScriptedNode]:
    """Two nodes that agree that the first one leads in term 1."""
    elect(1, node, node, second_node)
    return node, second_node


def elect(term: int, leader: ScriptedNode, *nodes: ScriptedNode) -> None:
    named = {each: f"n{number}" for number, each in enumerate(nodes, 1)}
    rest = {"raft": None, "role": "voter", "state": "?", "connected": True}
    rest |= {"match_index": None, "last_seen_ms": None}
    members = [{"id": named[each], "http": each.url} | rest for each in nodes]
    for each in nodes:
        each.view = {"node": named[each], "leader": named[leader], "term": term, "nodes": members}


async def test_frozen_leader_is_abandoned_once_another_is_elected(
    cluster: tuple[ScriptedNode, ScriptedNode], monkeypatch: pytest.MonkeyPatch
) -> None:
    """The client switches at the first response that names the new leader, not after a timeout."""
    monkeypatch.setattr(leader_watch, "SILENT_S", 60.0)
    monkeypatch.setattr(leader_watch, "LEADER_SILENT_S", 60.0)
    first, second = cluster
    async with AsyncClient([first.url, second.url]) as log:
        await log.cluster()
        await log.produce("other", b"before")
        first.freeze()
        writing = asyncio.create_task(log.produce("s", b"after"))
        await second.wait_for_looks(2)
        assert second.appends == []
        elect(2, second, first, second)
        looks = second.looks
        await second.wait_for_appends(1)
        assert second.looks <= looks + 2  # an answer may have been under way
        receipt = await writing
    assert [body["producer"]["sequence"] for body in second.appends] == [0]
    assert receipt.first_offset == 0


async def test_a_slow_leader_is_waited_for(cluster: tuple[ScriptedNode, ScriptedNode]) -> None:
    first, second = cluster
    event = asyncio.Event()
    async with AsyncClient([first.url, second.url]) as log:
        await log.cluster()
        await log.produce("s", b"before")
        first.plays = [Plays.after(event)] * 20
        writing = [asyncio.create_task(log.produce("s", [b"slow"] * 2)) for _ in range(20)]
        await second.wait_for_looks(8)  # longer than `LEADER_SILENT_S`
        assert not any(each.done() for each in writing)
        event.set()
        await asyncio.gather(*writing)
    assert len(first.appends) == 21
    assert second.appends == []
    assert first.looks_at_once == second.looks_at_once == 1


@pytest.mark.parametrize("sign", ["last_seen_ms", "wal_wait_ms"])
async def test_only_nodes_that_doubt_the_leader_are_probed_in_every_round(
    cluster: tuple[ScriptedNode, ScriptedNode], monkeypatch: pytest.MonkeyPatch, sign: str
) -> None:
    for name in ("STEADY_PERIOD_S", "SILENT_S", "LEADER_SILENT_S"):
        monkeypatch.setattr(leader_watch, name, 600.0)
    monkeypatch.setattr("cute_logger.client.transport.endpoints.FAR_S", 60.0)
    first, second = cluster
    second.view["nodes"] = [each | {sign: 300} for each in second.view["nodes"]]
    event = asyncio.Event()
    async with AsyncClient([first.url, second.url]) as log:
        await log.cluster()
        await log.produce("s", b"before")
        first.plays = [Plays.after(event)]
        writing = asyncio.create_task(log.produce("s", b"slow"))
        await second.wait_for_looks(12)
        event.set()
        await writing
    assert first.looks <= 4


async def test_idle_client_sends_no_probes(
    cluster: tuple[ScriptedNode, ScriptedNode], monkeypatch: pytest.MonkeyPatch
) -> None:
    # On a busy machine a node may seem far, and would be probed again.
    monkeypatch.setattr("cute_logger.client.transport.endpoints.FAR_S", 60.0)
    first, second = cluster
    async with AsyncClient([first.url, second.url]) as log:
        await log.cluster()
        await first.wait_for_looks(2)  # the second time for the members
        await second.wait_for_looks(1)  # for its distance
        began, looks, longest_s = time.monotonic(), first.looks, 0.0
        while (sent := time.monotonic()) - began < 0.5:
            await log.produce("s", b"quick")
            longest_s = max(longest_s, time.monotonic() - sent)
    assert (first.looks, second.looks) == (looks, 1) or longest_s >= WAITED_S


async def test_a_read_leaves_a_node_that_is_frozen(
    cluster: tuple[ScriptedNode, ScriptedNode], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(connections, "ATTEMPT_S", 600.0)
    first, second = cluster
    async with AsyncClient([second.url, first.url]) as log:
        await log.cluster()
        second.freeze()
        assert await log.read("s", timeout=60) == []


async def test_unreachable_leader_blocks_no_call_and_is_found_later(
    cluster: tuple[ScriptedNode, ScriptedNode],
) -> None:
    """The advertised address is unreachable at first, as it is behind a tunnel."""
    asked, leader = cluster
    elect(1, leader, asked, leader)
    leader.freeze()
    async with AsyncClient([asked.url]) as log, asyncio.timeout(30):
        for _ in range(20):
            await log.produce("s", b"through the other one")
        assert len(asked.appends) == 20
        leader.thaw()
        while not leader.appends:
            await log.produce("s", b"directly")


async def test_discovered_member_serves_when_the_only_configured_node_hangs(
    cluster: tuple[ScriptedNode, ScriptedNode],
) -> None:
    given, other = cluster
    other.values = [b"a"]
    async with AsyncClient([given.url]) as log, asyncio.timeout(30):
        assert await log.read("s") == []
        await other.wait_for_looks(1)
        given.freeze()
        assert [record.value for record in await log.read("s")] == [b"a"]
