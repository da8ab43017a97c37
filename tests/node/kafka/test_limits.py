"""Limits on the work and memory that a Kafka client can demand from a node."""

from __future__ import annotations

import struct
from typing import Any

import pytest

from cute_logger.node.kafka.groups.coordinator import MEMBERS_BYTES_MAX
from cute_logger.node.kafka.partitions import NO_ID
from cute_logger.node.kafka.protocol.envelope import OTHERS_BYTES_MAX, encode_request, parse_request
from cute_logger.node.kafka.protocol.fields import MEMBERS_MAX, MalformedRequest
from support.kafka import BY_NAME, KafkaEnd, batch, kafka, of, one

pytestmark = pytest.mark.slow

METADATA_TOO_LARGE, NOT_COORDINATOR, INCONSISTENT, INVALID_GROUP = 12, 16, 23, 24
UNKNOWN_MEMBER = 25
FORBIDDEN, INVALID_REQUEST, MEMBER_ID_REQUIRED = 29, 42, 79
INVALID_SESSION_TIMEOUT = 26
PROTOCOLS = [{"name": "range", "metadata": [b"m"]}]


async def joined(end: KafkaEnd, group: str = "billing", **changes: Any) -> dict[str, Any]:
    fields = {
        "group": group,
        "session_ms": 60_000,
        "rebalance_ms": 60_000,
        "member": "",
        "instance": None,
        "protocol_type": "consumer",
        "protocols": PROTOCOLS,
        "reason": None,
    }
    return await end.ask("JoinGroup", **fields | changes)


async def test_system_streams_are_read_only(node: Any) -> None:
    """The audit log cannot be changed, even in a cluster where everyone is an administrator."""
    await node.replica.writes.append_system_record("_audit", b"{}", timeout_s=60)
    resource = {"type": 2, "name": "_audit", "settings": []}
    async with kafka(node.config.http) as end:
        topics = of("_audit", records=[batch(b"forged")])
        told = await end.ask("Produce", acks=-1, timeout_ms=30_000, topics=topics)
        assert one(told["topics"])["error"] == FORBIDDEN
        topics = of("_audit", offset=-1)
        told = await end.ask("DeleteRecords", topics=topics, timeout_ms=30_000)
        assert one(told["topics"])["error"] == FORBIDDEN
        named = {"topics": [], "names": ["_audit"], "timeout_ms": 30_000}
        assert (await end.ask("DeleteTopics", 5, **named))["topics"][0]["error"] == FORBIDDEN
        told = await end.ask("AlterConfigs", resources=[resource], only_check=False)
        assert told["resources"][0]["error"] == FORBIDDEN
        for name in ("_backups", "_schemas"):
            topics = [{"id": NO_ID, "name": name}]
            await end.ask("Metadata", topics=topics, may_create=True, wants_operations=False)
    streams = (await node.call("GET", "/v1/streams", status=200))["streams"]
    assert {each["name"]: each["high_watermark"] for each in streams} == {
        "_audit": 1,
        "_schemas": 0,
    }


async def test_names_and_metadata_have_length_limits(node: Any) -> None:
    await node.create("orders")
    place = {"offset": 0, "leader_epoch": -1, "metadata": "x" * 5000}
    fields = {"generation": -1, "member": "", "instance": None}
    async with kafka(node.config.http) as end:
        for group in ("", "a/b", "x" * 250):
            assert (await joined(end, group))["error"] == INVALID_GROUP
        topics = of("orders", **place)
        told = await end.ask("OffsetCommit", group="billing", topics=topics, **fields)
        assert one(told["topics"])["error"] == METADATA_TOO_LARGE
        names = {"transaction_ms": 1000, "producer_id": -1, "producer_epoch": -1}
        told = await end.ask("InitProducerId", transactional_id="x" * 257, **names)
        assert told["error"] == INVALID_REQUEST


async def test_a_topic_is_created_once_in_a_request(node: Any) -> None:
    fields = {"partition_count": 1, "replica_count": 1, "assignments": [], "settings": []}
    topics = [{"name": name} | fields for name in ("orders", "clicks", "orders")]
    async with kafka(node.config.http) as end:
        told = await end.ask("CreateTopics", topics=topics, timeout_ms=30_000, only_check=True)
    errors = [(each["name"], each["error"]) for each in told["topics"]]
    assert errors == [("orders", INVALID_REQUEST), ("clicks", 0)]


async def test_session_timeout_is_bounded(node: Any) -> None:
    async with kafka(node.config.http) as end:
        for session_ms in (-1, 999, 1_800_001):
            told = await joined(end, session_ms=session_ms)
            assert told["error"] == INVALID_SESSION_TIMEOUT


async def test_transaction_timeout_is_bounded(node: Any) -> None:
    async with kafka(node.config.http) as end:
        for name, ms, error in (("a", 0, 50), ("a", -1, 50), ("a", 900_001, 50), (None, -1, 0)):
            told = await end.ask("InitProducerId", transactional_id=name, transaction_ms=ms)
            assert told["error"] == error


async def test_non_transactional_producer_retries_without_a_leader(bare_node: Any) -> None:
    """Such a producer has no coordinator to look for."""
    await bare_node.recover()
    async with kafka(bare_node.config.http) as end:
        for name, error in ((None, 14), ("till", NOT_COORDINATOR)):
            told = await end.ask("InitProducerId", transactional_id=name, transaction_ms=1000)
            assert told["error"] == error


async def test_group_members_share_a_capacity_limit(node: Any) -> None:
    """Members that were assigned an id and never joined count toward the limit too."""
    room = node.server.broker.coordinator.room
    room.take(MEMBERS_BYTES_MAX - 20_000)
    async with kafka(node.config.http) as end:
        many = [{"name": f"p{number}", "metadata": []} for number in range(1000)]
        assert (await joined(end, member="", instance="a", protocols=many))["error"] == INCONSISTENT
        large = [{"name": "range", "metadata": [bytes(20_000)]}]
        assert (await joined(end, instance="a", protocols=large))["error"] == NOT_COORDINATOR
        errors = [(await joined(end))["error"] for _ in range(20)]
        assert errors[0] == MEMBER_ID_REQUIRED
        assert errors[-1] == NOT_COORDINATOR


@pytest.mark.parametrize("rebalance_ms", [60_000, 0])
async def test_departing_members_free_capacity(node: Any, rebalance_ms: int) -> None:
    """This includes a member that specifies no timeout for joining."""
    async with kafka(node.config.http) as end:
        for _ in range(2):
            member = (await joined(end))["member"]
            answer = await joined(end, member=member, rebalance_ms=rebalance_ms)
            place = {"generation": answer["generation"], "member": member, "instance": None}
            told = {"protocol_type": "consumer", "protocol": "range"}
            assigned = [{"member": member, "assignment": [b"all"]}]
            sync = await end.ask(
                "SyncGroup", group="billing", assignments=assigned, **place, **told
            )
            assert bytes(sync["assignment"]) == b"all"
            again = await joined(end, member=member)
            assert again["generation"] == answer["generation"] + 1
            leaving = [{"member": member, "instance": None, "reason": None}]
            await end.ask("LeaveGroup", group="billing", members=leaving)
    assert node.server.broker.coordinator.room.taken == 0


async def test_many_small_writes_count_toward_the_transaction_size_limit(node: Any) -> None:
    await node.create("orders")
    async with kafka(node.config.http) as end:
        named = {"transactional_id": "till", "transaction_ms": 60_000}
        told = await end.ask("InitProducerId", producer_id=-1, producer_epoch=-1, **named)
        holder = {name: told[name] for name in ("producer_id", "producer_epoch")}
        whose = {"transactional_id": "till", **holder}
        assert (await end.ask("AddOffsetsToTxn", group="billing", **whose))["error"] == 0
        place = {"offset": 0, "leader_epoch": -1, "metadata": "x" * 4000}
        member = {"generation": -1, "member": "", "instance": None}
        partitions = [{"index": 0} | place] * 250
        errors: set[int] = set()
        while not errors - {0}:
            topics = [{"name": "orders", "partitions": partitions}]
            told = await end.ask(
                "TxnOffsetCommit", group="billing", topics=topics, **whose, **member
            )
            errors = {each["error"] for each in told["topics"][0]["partitions"]}
        assert errors <= {0, UNKNOWN_MEMBER}  # with others, some clients give up the producer


async def test_repeated_request_items_appear_once_in_the_response(node: Any) -> None:
    await node.create("orders")
    async with kafka(node.config.http) as end:
        topics = [{"id": NO_ID, "name": "orders"}] * 1000
        asked = {"may_create": False, "wants_operations": False}
        assert len((await end.ask("Metadata", topics=topics, **asked))["topics"]) == 1
        groups = ["billing"] * 1000
        told = await end.ask("DescribeGroups", groups=groups, wants_operations=False)
        assert len(told["groups"]) == 1
        resources = [{"type": 2, "name": "orders", "settings": None}] * 1000
        wants = {"wants_synonyms": False, "wants_help": False}
        assert (
            len((await end.ask("DescribeConfigs", resources=resources, **wants))["resources"]) == 1
        )
        groups = [{"group": "billing", "member": None, "epoch": -1, "topics": None}] * 1000
        assert len((await end.ask("OffsetFetch", groups=groups, only_stable=False))["groups"]) == 1


def test_tagged_field_count_is_limited() -> None:
    count = MEMBERS_MAX + 1
    varint = struct.pack("3B", count & 0x7F | 0x80, count >> 7 & 0x7F | 0x80, count >> 14)
    with pytest.raises(MalformedRequest, match="array"):
        parse_request(struct.pack(">hhih", 18, 3, 0, -1) + varint + bytes(2 * count))


def test_only_produce_requests_may_be_large() -> None:
    sent = encode_request(
        BY_NAME["ListGroups"], 4, "x" * 30_000, {"states": ["x" * OTHERS_BYTES_MAX]}
    )
    with pytest.raises(MalformedRequest, match="ListGroups request of"):
        parse_request(b"".join(sent)[4:])
