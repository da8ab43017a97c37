"""The writes of one request, and the queued commits of one connection, share their fsyncs."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Iterator
from contextlib import contextmanager
from itertools import pairwise
from typing import Any

import pytest

from cute_logger.node.kafka import calls, queued_commits, shared_writes
from cute_logger.node.kafka.partitions import NO_ID
from cute_logger.replication.errors import LimitReached
from support.kafka import KafkaEnd, kafka, of, one, request
from support.waiting import DEADLINE_S, until

NAMES = ["a", "b", "c"]
UNKNOWN_TOPIC, METADATA_TOO_LARGE, NOT_COORDINATOR, INVALID_PARTITIONS = 3, 12, 16, 37
PATIENT = {"timeout_ms": 60_000}
OUTSIDER = {"group": "a", "generation": -1, "member": "", "instance": None}


def new_topics(names: Any, count: int = 1) -> list[dict[str, Any]]:
    fields = {"partition_count": count, "replica_count": -1, "assignments": [], "settings": []}
    return [{"name": name, "id": NO_ID} | fields for name in names]


def offsets(names: Any, offset: int, metadata: str = "") -> list[dict[str, Any]]:
    return [of(name, offset=offset, leader_epoch=-1, metadata=metadata)[0] for name in names]


def errors_of(response: dict[str, Any]) -> list[int]:
    items = response.get("topics") or response.get("resources") or response["groups"]
    return [item["error"] if "error" in item else one([item])["error"] for item in items]


@pytest.fixture
async def end(node: Any) -> AsyncIterator[KafkaEnd]:
    """A connection to a node that has a topic and a group with each of the `NAMES`."""
    async with kafka(node.config.http) as end:
        await end.ask("CreateTopics", topics=new_topics(NAMES), **PATIENT)
        for name in NAMES:
            await end.ask("OffsetCommit", **OUTSIDER | {"group": name}, topics=offsets(NAMES, 0))
        yield end


@contextmanager
def stalled(node: Any) -> Iterator[Any]:
    """Keep commands in the leader's queue, as an fsync does; yield the clients' commands."""
    engine = node.replica.writes._engine
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(engine.batcher, "take", lambda: None)
        yield node.replica.writes._deadlines
    engine.schedule_iteration()


async def assert_queued(queued: Any, count: int) -> None:
    await until(lambda: len(queued) >= count)
    for _ in range(50):
        await asyncio.sleep(0)
    assert len(queued) == count


SETTING = {"name": "retention.ms", "operation": 0, "value": "100000"}
RESOURCES = [{"type": 2, "name": name, "settings": [SETTING]} for name in NAMES]
REQUESTS = {
    "OffsetCommit": OUTSIDER | {"topics": offsets(NAMES, 1)},
    "OffsetDelete": {"group": "a", "topics": offsets(NAMES, 0)},
    "DeleteRecords": {"topics": offsets(NAMES, -1)},
    "DeleteGroups": {"groups": NAMES},
    "CreateTopics": {"topics": new_topics("xyz")},
    "CreatePartitions": {"topics": new_topics(NAMES, 2)},
    "DeleteTopics": {"topics": [{"name": name, "id": NO_ID} for name in NAMES]},
    "AlterConfigs": {"resources": RESOURCES},
    "IncrementalAlterConfigs": {"resources": RESOURCES},
    "Metadata": {"topics": [{"name": name, "id": NO_ID} for name in "xyz"], "may_create": True},
}


@pytest.mark.parametrize("name", REQUESTS)
async def test_items_of_a_request_are_queued_together(node, end, monkeypatch, name):
    monkeypatch.setattr(shared_writes, "_ITEMS_PER_STEP", 2)
    with stalled(node) as queued:
        sent = end.send(name, **REQUESTS[name], **PATIENT)
        await assert_queued(queued, 3)
    assert errors_of(await end.answer(sent)) == [0, 0, 0]


async def test_queued_commits_keep_their_order_and_a_later_request_sees_them(node, end):
    with stalled(node) as queued:
        sent = [end.send("OffsetCommit", **OUTSIDER, topics=offsets("a", n)) for n in (5, 9, 7)]
        fetch = end.send("OffsetFetch", 5, group="a", topics=[{"name": "a", "partitions": [0]}])
        await assert_queued(queued, 3)
    assert [errors_of(await end.answer(commit)) for commit in sent] == [[0]] * 3
    assert one((await end.answer(fetch))["topics"])["offset"] == 7


async def test_buffered_commits_share_iterations_within_the_time_slice(node, end):
    counts = [0]
    with stalled(node) as queued:
        end.writer.write(50 * request("OffsetCommit", **OUTSIDER, topics=offsets("a", 1)))
        async with asyncio.timeout(DEADLINE_S):
            while counts[-1] < 50:
                await asyncio.sleep(0)
                counts.append(len(queued))
    for _ in range(50):
        await end.frame()
    assert 1 < max(after - before for before, after in pairwise(counts)) < 25


async def test_each_offset_has_its_own_error(end):
    topics = offsets("ax", 1) + offsets("b", 1, "m" * 5000) + offsets("c", 1)
    response = await end.ask("OffsetCommit", **OUTSIDER, topics=topics)
    assert errors_of(response) == [0, UNKNOWN_TOPIC, METADATA_TOO_LARGE, 0]


async def test_offsets_in_flight_are_bounded(node, end, monkeypatch):
    monkeypatch.setattr(queued_commits, "OFFSETS_MAX", 4)
    with stalled(node) as queued:
        sent = [end.send("OffsetCommit", **OUTSIDER, topics=offsets(NAMES, n)) for n in range(4)]
        await assert_queued(queued, 4)
    assert [errors_of(await end.answer(commit)) for commit in sent] == [[0, 0, 0]] * 4
    assert [each.offset for each in node.replica.groups.info("a").streams] == [3, 3, 3]


async def test_commit_that_waits_for_memory_is_not_overtaken(node, end, monkeypatch):
    growth = node.replica.writes._growth
    refusals = iter([LimitReached("no memory for a new group")])
    monkeypatch.setattr(growth, "admit", lambda _: next(refusals, None))
    with stalled(node) as queued:
        sent = [end.send("OffsetCommit", **OUTSIDER, topics=offsets("a", n)) for n in (1, 2)]
        await assert_queued(queued, 1)
    assert [errors_of(await end.answer(commit)) for commit in sent] == [[0], [0]]
    assert node.replica.groups.position("a", "a").offset == 2


async def test_commit_that_times_out_releases_the_next_request(node, end, monkeypatch):
    monkeypatch.setattr(calls, "_TIMEOUT_MS", 10)
    with stalled(node):
        commit = end.send("OffsetCommit", **OUTSIDER, topics=offsets("a", 1))
        following = end.send("ApiVersions", 0)
        assert errors_of(await end.answer(commit)) == [NOT_COORDINATOR]
        assert (await end.answer(following))["error"] == 0
    await node.create("later")
    assert node.replica.groups.position("a", "a").offset == 0


async def test_client_that_leaves_with_queued_commits_holds_nothing(node, end, monkeypatch):
    monkeypatch.setattr(queued_commits, "OFFSETS_MAX", 4)
    with stalled(node) as queued:
        for offset in range(3):
            end.send("OffsetCommit", **OUTSIDER, topics=offsets(NAMES, offset))
        await assert_queued(queued, 4)
        end.writer.close()
        await until(lambda: not node.context.connections.binary)
    await until(lambda: not queued and not node.held_for_requests())


async def test_repeated_topic_sees_its_earlier_change(end):
    response = await end.ask("CreatePartitions", topics=new_topics("aba", 2), **PATIENT)
    assert errors_of(response) == [0, 0, INVALID_PARTITIONS]


@pytest.mark.parametrize("name", ["CreatePartitions", "DeleteTopics"])
async def test_partitions_of_a_round_are_bounded(node, end, monkeypatch, name):
    await end.ask("CreatePartitions", topics=new_topics(NAMES, 3), **PATIENT)
    monkeypatch.setattr(shared_writes, "ROUND_PARTITIONS", 8)
    with stalled(node) as queued:
        sent = end.send(name, topics=new_topics(NAMES, 4), **PATIENT)
        await assert_queued(queued, 2)
    assert errors_of(await end.answer(sent)) == [0, 0, 0]


@pytest.mark.parametrize("timeout_ms", [0, -1])
async def test_change_without_a_timeout_takes_effect(node, end, timeout_ms):
    await until(lambda: not node.replica.writes._is_watching)  # a deadline is then checked at once
    response = await end.ask("CreateTopics", topics=new_topics("x"), timeout_ms=timeout_ms)
    assert errors_of(response) == [0]
    assert node.server.broker.topics.count("x") == 1


async def test_stopped_node_starts_no_buffered_request(node, end, monkeypatch):
    (connection,) = node.context.connections.binary
    started = []
    with stalled(node) as queued:
        for name in "xy":
            end.send("CreateTopics", topics=new_topics(name), **PATIENT)
        await until(lambda: queued and connection._received.size)
        monkeypatch.setattr(connection, "_start_request", lambda data, *_: started.append(data))
        node.context.connections.close_non_http()
        node.server.broker.close()
        await until(lambda: not node.context.connections.binary)
    assert not started
