"""Kafka's admin requests: topics, their settings, and topic ids."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest
from aiokafka import AIOKafkaConsumer
from confluent_kafka.admin import AdminClient, AlterConfigOpType, ConfigEntry, ConfigResource

from cute_logger.node.kafka.handlers import cluster
from cute_logger.node.kafka.handlers.settings import to_stream_config
from cute_logger.node.kafka.partitions import NO_ID
from cute_logger.node.kafka.protocol.errors import Refusal, controller_refusal_of
from cute_logger.replication.errors import NoLeader
from cute_logger.replication.runtime.steps import next_step
from support.kafka import KafkaEnd, kafka, one

pytestmark = pytest.mark.slow

INVALID_CONFIG, NOT_CONTROLLER, UNKNOWN_TOPIC_ID = 40, 41, 100
LONG, LIST = 5, 7


@pytest.mark.quick
def test_topic_request_without_a_leader_gets_a_retriable_error() -> None:
    """Many clients treat an error about a partition's leader as a refusal of the topic."""
    assert controller_refusal_of(NoLeader("nobody leads")).number == NOT_CONTROLLER


@pytest.mark.quick
async def test_broker_storage_settings_are_accepted_and_ignored(node: Any) -> None:
    """Tools that copy topics send all settings that they find."""
    errors = []
    async with kafka(node.config.http) as end:
        for name, value in (
            ("flush.messages", "1"),
            ("segment.jitter.ms", "0"),
            ("retention.ms", "60000"),
            ("message.timestamp.type", "LogAppendTime"),
            ("no.such.thing", "1"),
        ):
            topic = {
                "name": name,
                "partition_count": 1,
                "replica_count": -1,
                "assignments": [],
                "settings": [{"name": name, "value": value}],
            }
            told = await end.ask("CreateTopics", topics=[topic], timeout_ms=30_000, only_check=True)
            errors.append(told["topics"][0]["error"])
    assert errors == [0, 0, 0, INVALID_CONFIG, INVALID_CONFIG]


@pytest.mark.quick
async def test_settings_are_described_as_requested(node: Any) -> None:
    await node.create("orders")
    wanted = ["retention.ms", "no.such.thing", "cleanup.policy", "retention.ms"]
    resource = {"type": 2, "name": "orders", "settings": wanted}
    async with kafka(node.config.http) as end:
        for wants_help in (False, True):
            asked = {"resources": [resource], "wants_synonyms": False, "wants_help": wants_help}
            (told,) = (await end.ask("DescribeConfigs", **asked))["resources"]
            types = [(each["name"], each["type"]) for each in told["settings"]]
            assert types == [("retention.ms", LONG), ("cleanup.policy", LIST)]
            assert {bool(each["help"]) for each in told["settings"]} == {wants_help}


async def test_an_empty_list_of_names_asks_for_all_settings(node: Any) -> None:
    await node.create("orders")
    asked, answers = {"wants_synonyms": False, "wants_help": False}, []
    async with kafka(node.config.http) as end:
        for names in (None, []):
            resources = [{"type": 2, "name": "orders", "settings": names}]
            (told,) = (await end.ask("DescribeConfigs", resources=resources, **asked))["resources"]
            answers.append([each["name"] for each in told["settings"]])
    assert "retention.ms" in answers[0]
    assert answers[1] == answers[0]


async def test_topic_is_addressed_by_id(node: Any) -> None:
    """A recreated topic has a new id, so a reader learns that the old topic is gone."""
    asked = {"may_create": False, "wants_operations": False}
    ids = []
    async with kafka(node.config.http) as end:
        for _ in range(2):
            await node.create("orders")
            await node.append("orders", "a")
            named = [{"name": "orders", "id": NO_ID}]
            (told,) = (await end.ask("Metadata", topics=named, **asked))["topics"]
            ids.append({"name": None, "id": told["id"]})
            errors = [await errors_of(end, each, asked) for each in ids]
            assert errors[-1] == [0, 0]
            assert errors[:-1] == [[UNKNOWN_TOPIC_ID] * 2] * (len(ids) - 1)
            deleted = await end.ask("DeleteTopics", topics=ids[-1:], timeout_ms=30_000)
            assert (deleted["topics"][0]["name"], deleted["topics"][0]["error"]) == ("orders", 0)


async def test_topic_ids_are_resolved_with_one_scan(node: Any, monkeypatch: Any) -> None:
    """A consumer with a pattern names thousands of topics by id, including deleted ones."""

    class Counted(dict[str, Any]):
        scans = 0

        def items(self) -> Any:
            self.scans += 1
            return super().items()

        def values(self) -> Any:
            self.scans += 1
            return super().values()

    names = [f"chat-{n}" for n in range(60)]
    await asyncio.gather(*map(node.create, names))
    ids = [{"name": None, "id": node.server.broker.topics.id_of(name)} for name in names]
    writes = node.replica.writes
    await asyncio.gather(*(writes.delete_stream(name, timeout_s=60) for name in names[30:]))
    machine = node.replica.reads._machine
    async with kafka(node.config.http) as end:
        monkeypatch.setattr(machine, "streams", streams := Counted(machine.streams))
        found = await end.ask("Metadata", topics=ids, may_create=False, wants_operations=False)
    assert [each["name"] for each in found["topics"]] == names[:30] + [None] * 30
    assert streams.scans < 30  # background work may scan too


async def test_metadata_of_many_topics_yields_to_the_event_loop(
    node: Any, monkeypatch: Any
) -> None:
    """Describing 50,000 topics in one step takes longer than an election timeout."""
    names = [f"chat-{n}" for n in range(5)]
    await asyncio.gather(*map(node.create, names))
    described, steps, ends = cluster._describe_topic, [], []

    def counted(*arguments: Any) -> Any:
        steps.append(len(ends))
        asyncio.get_running_loop().call_soon(ends.append, None)
        return described(*arguments)

    monkeypatch.setattr(cluster, "_describe_topic", counted)
    monkeypatch.setattr(cluster, "_TOPICS_PER_STEP", 2)
    async with kafka(node.config.http) as end:
        found = await end.ask("Metadata", topics=None, may_create=False, wants_operations=False)
    assert [each["name"] for each in found["topics"]] == names
    assert steps == [0, 0, 2, 2, 4]


async def test_listing_omits_a_topic_that_is_deleted_between_its_steps(
    node: Any, monkeypatch: Any
) -> None:
    """Some clients fail the whole listing if one of its topics has an error."""
    await asyncio.gather(*map(node.create, "abcd"))
    topics, writes = node.server.broker.topics, node.replica.writes

    async def between_steps() -> None:
        monkeypatch.setattr("cute_logger.replication.runtime.steps.next_step", next_step)
        await asyncio.gather(*(writes.delete_stream(name, timeout_s=60) for name in "cd"))
        await node.create("d")

    monkeypatch.setattr("cute_logger.replication.runtime.steps.next_step", between_steps)
    monkeypatch.setattr(cluster, "_TOPICS_PER_STEP", 2)
    async with kafka(node.config.http) as end:
        found = await end.ask("Metadata", topics=None, may_create=False, wants_operations=False)
    listed = [(each["name"], each["error"], each["id"]) for each in found["topics"]]
    assert listed == [(name, 0, topics.id_of(name)) for name in "abd"]


async def errors_of(end: KafkaEnd, topic: dict[str, Any], asked: dict[str, Any]) -> list[int]:
    """Return the error codes for describing the topic and for reading it."""
    (described,) = (await end.ask("Metadata", topics=[topic], **asked))["topics"]
    place = {"index": 0, "offset": 0, "fetched_epoch": -1, "log_start_offset": -1}
    whole = {"replica": -1, "wait_ms": 0, "bytes_min": 1, "bytes_max": 1000, "isolation": 0}
    topics = [topic | {"partitions": [place | {"bytes_max": 1000}]}]
    read = await end.ask("Fetch", **whole, session=0, topics=topics, forgotten=[], rack="")
    return [described["error"], one(read["topics"])["error"]]


async def test_empty_name_with_a_topic_id_is_treated_as_absent(node: Any) -> None:
    """Java's `describeTopics` requests a topic by id in this way."""
    await node.create("orders")
    topics = [
        {"name": "", "id": each} for each in (node.server.broker.topics.id_of("orders"), NO_ID)
    ]
    async with kafka(node.config.http) as end:
        told = await end.ask("Metadata", topics=topics, may_create=False, wants_operations=False)
    assert [(each["name"], each["error"]) for each in told["topics"]] == [("orders", 0), ("", 17)]


async def test_pattern_excludes_only_system_topics(node: Any) -> None:
    await node.replica.writes.append_system_record("_audit", b"{}", timeout_s=60)
    await node.replica.writes.create_stream("_schemas", {}, timeout_s=60)
    async with AIOKafkaConsumer(bootstrap_servers=":".join(map(str, node.config.http))) as consumer:
        assert await consumer.topics() == {"_schemas"}


@pytest.mark.real
async def test_settings_accept_kafka_values(node: Any) -> None:
    admin = AdminClient({"bootstrap.servers": ":".join(map(str, node.config.http))})

    def changed(name: str, operation: str, value: str) -> str | int:
        """Return the setting's new value, or the error."""
        entry = ConfigEntry(name, value, incremental_operation=AlterConfigOpType[operation])
        topic = ConfigResource("topic", "orders", incremental_configs=[entry])
        if (error := admin.incremental_alter_configs([topic])[topic].exception(60)) is not None:
            return error.args[0].code()
        return admin.describe_configs([topic])[topic].result(60)[name].value

    await node.create("orders")
    for *change, wanted in (
        ("cleanup.policy", "APPEND", "compact", "compact,delete"),
        ("cleanup.policy", "APPEND", "delete", "compact,delete"),
        ("cleanup.policy", "SUBTRACT", "delete", "compact"),
        ("cleanup.policy", "SUBTRACT", "compact", INVALID_CONFIG),
        ("cleanup.policy", "SET", "delete, delete", "delete"),
        ("retention.ms", "APPEND", "1", INVALID_CONFIG),
        *(("compression.type", "SET", each, each) for each in ("uncompressed", "snappy", "gzip")),
    ):
        assert await asyncio.to_thread(changed, *change) == wanted
    await node.append("orders", "a" * 10_000)
    assert node.replica.reads.stream("orders").bytes < 1_000


KAFKA_DEFAULTS = """
cleanup.policy=delete compression.gzip.level=-1 compression.lz4.level=9 compression.type=producer
compression.zstd.level=3 delete.retention.ms=86400000 errors.deadletterqueue.group.enable=false
file.delete.delay.ms=60000 flush.messages=EVER flush.ms=EVER
follower.replication.throttled.replicas= index.interval.bytes=4096
leader.replication.throttled.replicas= local.retention.bytes=-2 local.retention.ms=-2
max.compaction.lag.ms=EVER max.message.bytes=1048588 message.downconversion.enable=true
message.format.version=3.0-IV1 message.timestamp.after.max.ms=3600000
message.timestamp.before.max.ms=EVER message.timestamp.difference.max.ms=EVER
message.timestamp.type=CreateTime min.cleanable.dirty.ratio=0.5 min.compaction.lag.ms=0
min.insync.replicas=1 preallocate=false remote.copy.lag.bytes=0 remote.copy.lag.ms=0
remote.log.copy.disable=false remote.log.delete.on.disable=false remote.storage.enable=false
retention.bytes=-1 retention.ms=604800000 segment.bytes=1073741824 segment.index.bytes=10485760
segment.jitter.ms=0 segment.ms=604800000 unclean.leader.election.enable=false
"""


def settings_in(text: str) -> dict[str, str | None]:
    return dict(each.split("=") for each in text.replace("EVER", str(2**63 - 1)).split())


def test_topic_takes_all_of_kafkas_settings_at_their_defaults() -> None:
    config = to_stream_config(settings_in(KAFKA_DEFAULTS + "cleanup.policy=compact"), 3)
    assert (config["cleanup.policy"], config["retention.ms"]) == ("compact", 604_800_000)


@pytest.mark.parametrize(
    "setting",
    [
        "compression.zstd.level=6",
        "leader.replication.throttled.replicas=0:1,1:2",
        "local.retention.ms=1000",
        "message.timestamp.after.max.ms=EVER",
        "min.insync.replicas=2",
        "remote.storage.enable=False",
        "unclean.leader.election.enable=FALSE",
        "delete.retention.ms=EVER",
        "min.compaction.lag.ms=EVER",
        "retention.ms=9223372036854775000",
    ],
)
def test_topic_takes_a_kafka_setting_that_it_can_honor(setting: str) -> None:
    assert to_stream_config(settings_in(setting), 5)


@pytest.mark.parametrize(
    "setting",
    ["message.timestamp.before.max.ms=1000", "min.insync.replicas=4", "remote.storage.enable=true"],
)
def test_topic_refuses_a_kafka_setting_that_it_cannot_honor(setting: str) -> None:
    with pytest.raises(Refusal, match=setting.replace("=", " is fixed at .*, got ")):
        to_stream_config(settings_in(setting), 5)
