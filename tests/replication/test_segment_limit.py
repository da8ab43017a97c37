"""The leader seals segments also amid records that do not arrive as single appends."""

from __future__ import annotations

import asyncio

import pytest

from cute_logger.replication.api.writes import build_append_command
from cute_logger.replication.engine import segment_limit
from cute_logger.replication.replica import Replica
from cute_logger.replication.state.commands import EndTransaction, HoldBatch, RegisterProducer
from support.replicas import MakeCluster, append_of
from support.waiting import until

APPEND = append_of(*[b"v"] * 30)


@pytest.fixture
async def node(make_cluster: MakeCluster, monkeypatch: pytest.MonkeyPatch) -> Replica:
    monkeypatch.setattr(segment_limit, "SEGMENT_RECORDS_MAX", 50)
    return await (await make_cluster(1)).leader()


async def test_segment_is_sealed_between_appends_that_arrive_together(node: Replica) -> None:
    node.writes.submit_appends([APPEND] * 3, lambda *_: None, timeout_s=60)
    stream = node._engine.machine.streams["s"]
    await until(lambda: stream.next_offset == 90, "the appends")
    assert [row.count for row in stream.segments] == [30, 30, 30]


async def test_segment_is_sealed_between_commits_of_kafka_transactions(node: Replica) -> None:
    now_ms = node.writes.wall_ms()
    batch = build_append_command(APPEND, now_ms, None)
    commits = []
    for name in "abc":
        register = RegisterProducer(name, now_ms, transaction_ms=600_000)
        producer = await node.writes.call(register, 60)
        await node.writes.call(HoldBatch(producer, 0, batch, now_ms), 60)
        commits.append(EndTransaction(producer, commits=True, is_begun=True, timestamp=now_ms))
    await asyncio.gather(*(node.writes.call(commit, 60) for commit in commits))
    assert [row.count for row in node._engine.machine.streams["s"].segments] == [30, 30, 30]
