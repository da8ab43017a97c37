"""Kafka's groups get the offset 0 in a topic's empty partitions when keys can reach those."""

from __future__ import annotations

import asyncio

import pytest

from cute_logger.replication import levels
from cute_logger.replication.engine import group_starts
from cute_logger.replication.model.group_metadata import GroupMetadata, MemberRow
from cute_logger.replication.state.commands import CommitOffset, CreateStream, PutGroup
from cute_logger.storage.batches.codec import CODEC_KAFKA
from support.applied import Applied

from .helpers import KEYS, alter, append, create_topic, held_queue, keyed, queued

LONG_AGO = 1_700_000_000_000
MEMBER = MemberRow("m", None, "client", "host", 600_000, 600_000, {"range": b"\0\6orders"})
SUBSCRIBED = GroupMetadata(1, "consumer", members={"m": MEMBER})


async def put_group(leader, name: str, *, subscribes: bool = False) -> None:
    metadata = SUBSCRIBED if subscribes else GroupMetadata(1, "consumer")
    await leader.replica.writes.call(PutGroup(name, metadata, None, LONG_AGO), 60)


async def commit(leader, group: str, stream: str, offset: int) -> None:
    command = CommitOffset(group, stream, offset, None, LONG_AGO, may_be_ahead=True)
    await leader.replica.writes.call(command, 60)


async def stop_after_first_partition(leader) -> None:
    """Leave the Kafka group `billing` with an offset only where it has read."""
    await append(leader, "orders@0", keyed(KEYS[0]))
    await put_group(leader, "billing")
    await commit(leader, "billing", "orders", 1)


def offsets(node, group: str = "billing") -> dict[str, int | None]:
    positions = node.replica._engine.machine.groups.positions(group)
    return {name: position.offset for name, position in positions}


@pytest.mark.parametrize("level", [levels.BASE_LEVEL, levels.NEWEST_LEVEL])
@pytest.mark.parametrize("way", ["append", "transaction", "setting", "route"])
async def test_groups_start_at_zero_when_routing_begins(start_node, level, way) -> None:
    node = await start_node(feature_level_max=level)
    await create_topic(node)
    await stop_after_first_partition(node)
    await put_group(node, "running", subscribes=True)
    await put_group(node, "unrelated")
    await commit(node, "python", "orders", 1)
    assert offsets(node) == {"orders": 1}
    if way == "append":
        await append(node, "orders", keyed(KEYS[1]))
    elif way == "transaction":
        body = {"appends": [{"stream": "orders", **keyed(*KEYS)}]}
        await node.call("POST", "/v1/tx", status=200, json=body)
    elif way == "setting":
        await alter(node, config={"partitioner": "crc32"})
    else:
        await node.call("POST", "/v1/streams/orders/partitioner", status=200)
    assert offsets(node) == {"orders": 1, "orders@1": 0, "orders@2": 0}
    assert offsets(node, "running") == {"orders@1": 0, "orders@2": 0}
    assert (offsets(node, "unrelated"), offsets(node, "python")) == ({}, {"orders": 1})
    assert node.replica._engine.machine.groups.find("billing", "orders@1").committed_at == LONG_AGO


@pytest.mark.slow
@pytest.mark.parametrize("name", ["orders", "orders@1"])
async def test_group_that_is_younger_than_the_setting_starts_at_zero(cluster, name) -> None:
    leader, follower, _ = cluster
    await create_topic(leader)
    await append(leader, "orders", keyed(KEYS[0]))
    await stop_after_first_partition(leader)
    await append(follower, name, keyed(KEYS[1]))
    assert offsets(leader) == {"orders": 1, "orders@1": 0, "orders@2": 0}


async def test_offsets_stay_as_they_are(node) -> None:
    await create_topic(node, 4, partitioner="murmur2")
    await stop_after_first_partition(node)
    await commit(node, "billing", "orders@2", 5)
    with held_queue(node):
        requests = [
            await queued(node, commit(node, "billing", "orders@3", 7)),
            await queued(node, append(node, "orders@1", keyed("k"))),
        ]
    await asyncio.gather(*requests)
    assert offsets(node) == {"orders": 1, "orders@1": 0, "orders@2": 5, "orders@3": 7}


async def test_partition_beyond_the_limit_starts_with_its_first_batch(node, monkeypatch) -> None:
    monkeypatch.setattr(group_starts, "COMMITS_MAX", 1)
    await create_topic(node)
    await append(node, "orders", keyed(KEYS[0]))
    await stop_after_first_partition(node)
    await append(node, "orders", keyed(KEYS[2]))
    assert offsets(node) == {"orders": 1, "orders@2": 0}
    await append(node, "orders", keyed(KEYS[1]))
    assert offsets(node) == {"orders": 1, "orders@1": 0, "orders@2": 0}


@pytest.mark.parametrize(
    ("partitioner", "partitions", "fields", "count"),
    [
        ("murmur2", 2, {}, 2),
        ("murmur2", 2, {"codec": CODEC_KAFKA}, 0),
        ("murmur2", 1, {}, 0),
        ("unset", 2, {}, 0),
        ("none", 2, {}, 0),
    ],
)
def test_only_a_batch_that_may_be_routed_starts_groups(
    partitioner, partitions, fields, count
) -> None:
    applied = Applied()
    applied(CreateStream("orders", {"partitioner": partitioner}, 0, partitions))
    applied(PutGroup("running", SUBSCRIBED, None, 0))
    batch = applied.batch(b"v", stream="orders", **fields)
    assert len(group_starts.start_commits(applied.machine, [batch], iter(()))) == count
