"""The partitions of a Kafka group's members, in the API and in `cute group show`."""

from __future__ import annotations

import asyncio
import struct

import confluent_kafka
import pytest

from cute_logger.client import AsyncClient
from cute_logger.replication.model.group_metadata import GroupMetadata, MemberRow, partitions_in
from support.waiting import DEADLINE_S

pytestmark = pytest.mark.slow

ASSIGNMENT = struct.pack(">hih6siii", 3, 1, 6, b"orders", 2, 10, 2)


@pytest.mark.real
@pytest.mark.parametrize("protocol", ["classic", "consumer"])
async def test_members_have_their_partitions_before_any_commit(node, log, shell, protocol) -> None:
    partitions = [*(await log.create_stream("orders", partitions=3)).partitions]
    address = node.config.http_url.removeprefix("http://")
    settings = {"group.id": "billing", "client.id": "till", "group.protocol": protocol}
    consumer = confluent_kafka.Consumer({"bootstrap.servers": address, **settings})
    try:
        consumer.subscribe(["orders"])
        async with asyncio.timeout(DEADLINE_S):
            while not consumer.assignment():
                await asyncio.to_thread(consumer.poll, 0.05)
        path = "/v1/groups?limit=5&uncommitted=1"
        listing = await node.call("GET", f"{path}&totals=1&waits=1", status=200)
        (group,) = listing["groups"]
        assert (listing["total"], group["streams"]) == (1, [])
        assert [member["partitions"] for member in group["members"]] == [partitions]
        assert await node.call("GET", path, status=200) == {"groups": [], "total": 0}
        offsets = [confluent_kafka.TopicPartition("orders", 2, 0)]
        await asyncio.to_thread(consumer.commit, offsets=offsets, asynchronous=False)
        shown = (await shell("group show billing")).stderr
        assert "orders@2: at offset 0; 0 behind; assigned to client till at " in shown
        assert "; assigned orders@0, orders@1, orders@2" in shown
    finally:
        await asyncio.to_thread(consumer.close)


@pytest.mark.parametrize("cluster", [{"root_token": "the-root-token"}], indirect=True)
async def test_follower_shows_a_token_only_its_partitions(cluster) -> None:
    leader, follower, _ = cluster
    row = MemberRow("m", None, "client", "host", 600_000, 1, {"range": b""}, ASSIGNMENT)
    metadata = GroupMetadata(1, "consumer", "range", "m", members={"m": row})
    await leader.replica.group_metadata.put("billing", metadata, after=None, timeout_s=DEADLINE_S)
    async with AsyncClient([leader.config.http_url], token="the-root-token") as root:
        for stream, visible in (("orders", ["orders@2", "orders@10"]), ("stock", [])):
            token = await root.create_token(stream, "read", streams=[stream], groups=["billing"])
            async with AsyncClient([follower.config.http_url], token=token) as log:
                index = leader.replica.status.applied_index
                (member,) = (await log.group("billing", waits=True, after=index)).members
            assert member.partitions == visible


def test_only_a_consumers_assignment_is_parsed() -> None:
    members = {"m": MemberRow("m", None, "client", "host", 1, 1, {}, ASSIGNMENT + b"user data")}
    consumers = GroupMetadata(protocol_type="consumer", members=members)
    assert consumers.partitions_of("m") == [("orders", 2), ("orders", 10)]
    assert consumers.partitions_of("gone") is None
    assert GroupMetadata(protocol_type="connect", members=members).partitions_of("m") is None


def test_malformed_assignment_has_no_partitions() -> None:
    malformed = [ASSIGNMENT[:size] for size in range(len(ASSIGNMENT))]
    malformed.append(ASSIGNMENT.replace(b"orders", b"\xff" * 6))
    malformed += [struct.pack(">hih1si", 0, 1, 1, b"a", count) for count in (-1, 2**31 - 1)]
    assert not any(map(partitions_in, malformed))
