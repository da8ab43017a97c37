"""A compacted topic that has routed a key refuses misplaced ones, or keeps its tombstones."""

from __future__ import annotations

import asyncio
import itertools
import json
import threading
from typing import Any

import pytest

from cute_logger.client import (
    AsyncClient,
    InvalidRequest,
    MisplacedKey,
    Record,
    TxAppend,
    UnknownKey,
)
from cute_logger.common.partitioners import partition_of
from cute_logger.replication.api import key_placement
from cute_logger.replication.engine import placed_keys
from cute_logger.replication.model.types import Append, Receipt
from cute_logger.replication.state.key_marks import KeyStage, fitting_mark, key_stage
from cute_logger.storage.batches.record import Record as StoredRecord
from cute_logger.storage.batches.record import encode_records
from support.command import cute_here
from support.kafka import KafkaEnd, kafka, of, one
from support.kafka_batches import kafka_batch
from support.waiting import DEADLINE_S, until

from .compacting import COMPACTED, compact
from .helpers import (
    KEYS,
    RECORDS,
    STREAM,
    alter,
    append,
    create_topic,
    ends,
    get,
    held_queue,
    keyed,
    keys_in,
    queued,
    refused,
)
from .twins import fail_over

INVALID_RECORD, RETRY = 87, 7
TILL = {"transactional_id": "till"}


@pytest.fixture(params=["node", pytest.param("cluster", marks=pytest.mark.slow)])
def layout(request: pytest.FixtureRequest) -> str:
    return request.param


def stage_of(node) -> KeyStage | None:
    partitions = node.replica.topics.partitions("orders")
    return key_stage(partitions[0].config, len(partitions))


async def reach(node, stage: KeyStage) -> None:
    await until(lambda: stage_of(node) is stage, f"the stage {stage}")


async def create_checked(node) -> None:
    await create_topic(node, **COMPACTED)
    await append(node, "orders", keyed(KEYS[1]))
    await reach(node, KeyStage.CHECKED)


async def create_split(node) -> None:
    """Create a topic that has routed, with a value of the second key in the third partition."""
    await create_topic(node)
    await append(node, "orders", keyed(KEYS[0]))
    await append(node, "orders@2", keyed(KEYS[1]))
    await alter(node, config=COMPACTED)
    await reach(node, KeyStage.SPLIT)


async def misplaced(node, stream: str, body: dict[str, Any], **options: Any) -> dict[str, Any]:
    path = f"/v1/streams/{stream}/records"
    return await node.refused("POST", path, "misplaced_key", json=body, **options)


async def kafka_send(
    end: KafkaEnd,
    partition: int,
    key: str,
    producer: tuple[int, int, int] = (-1, -1, -1),
    *,
    value: bytes | None = b"v",
    transactional_id: str | None = None,
) -> int:
    """Send one record, and return Kafka's error code."""
    records = [(1, key.encode(), value, [])]
    data = kafka_batch(records, producer, is_transactional=transactional_id is not None)
    topics = of("orders", index=partition, records=[data])
    answer = await end.ask(
        "Produce", transactional_id=transactional_id, acks=-1, timeout_ms=30_000, topics=topics
    )
    return one(answer["topics"])["error"]


async def register(end: KafkaEnd, transactional_id: str | None = None) -> tuple[int, int]:
    made = await end.ask(
        "InitProducerId",
        transactional_id=transactional_id,
        transaction_ms=600_000,
        producer_id=-1,
        producer_epoch=-1,
    )
    return made["producer_id"], made["producer_epoch"]


async def end_transaction(end: KafkaEnd, producer: tuple[int, int]) -> int:
    who = {"producer_id": producer[0], "producer_epoch": producer[1]}
    return (await end.ask("EndTxn", **TILL, **who, commits=True))["error"]


async def tombstone_count(log: AsyncClient) -> int:
    return sum(record.value is None for record in await log.read("orders"))


# ---- refusals


async def test_every_way_of_appending_is_refused(entry, leader, caplog) -> None:
    await create_checked(leader)
    problem = await misplaced(entry, "orders@0", keyed(KEYS[0], KEYS[2]))
    facts = [problem[name] for name in ("stream", "key_partition", "partitioner", "side_effect")]
    assert facts == ["orders@0", "orders@2", "murmur2", "none"]
    await misplaced(entry, "orders@2", keyed(KEYS[1], value=None))
    parts = [{"stream": name, **keyed(KEYS[1])} for name in ("orders", "orders@2")]
    problem = await entry.refused("POST", "/v1/tx", "misplaced_key", json={"appends": parts})
    assert problem["part_index"] == 1
    async with AsyncClient([entry.config.http_url]) as log:
        for _ in range(3):  # the later ones are frames
            await log.produce("orders@2", "v", key=KEYS[2])
            with pytest.raises(MisplacedKey) as refusal:
                await log.produce("orders@2", "v", key=KEYS[1])
            assert refusal.value.key_partition == "orders@1"
    assert ends(leader) == [0, 1, 3]
    logged = next(each for each in caplog.records if "misplaced key" in each.getMessage())
    assert "partitioner=murmur2_random" in logged.reason
    assert "partitioner=none" in logged.reason


async def test_kafka_batches_are_refused(node) -> None:
    await create_checked(node)
    async with kafka(node.config.http) as end:
        idempotent, transactional = await register(end), await register(end, "till")
        assert await kafka_send(end, 0, KEYS[1]) == INVALID_RECORD
        assert await kafka_send(end, 0, KEYS[0], (*idempotent, 0)) == 0
        assert await kafka_send(end, 0, KEYS[1], (*idempotent, 1)) == INVALID_RECORD
        assert await kafka_send(end, 0, KEYS[0], (*transactional, 0), **TILL) == 0
        assert await kafka_send(end, 0, KEYS[1], (*transactional, 1), **TILL) == INVALID_RECORD
        assert await end_transaction(end, transactional) != 0
    assert ends(node) == [1, 1, 0]


async def test_only_the_misplaced_append_of_a_vector_is_refused(node) -> None:
    await create_checked(node)
    bodies = [encode_records([StoredRecord(b"v", key.encode())]) for key in (*KEYS, KEYS[1])]
    outcomes: dict[int, Any] = {}
    node.replica.writes.submit_appends(
        [Append("orders@1", body, 1, 20) for body in bodies],
        lambda at, got: outcomes.update(enumerate(got, at)),
        timeout_s=DEADLINE_S,
    )
    await until(lambda: len(outcomes) == len(bodies))
    assert [isinstance(outcomes[at], Receipt) for at in range(4)] == [False, True, False, True]


async def test_calls_that_share_a_batch_are_refused_one_by_one(node, log) -> None:
    await create_checked(node)
    keys = [*itertools.islice(keys_in(1), 3), KEYS[0], KEYS[1]]
    for _ in range(2):
        calls = [log.produce("orders@1", "v", key=key) for key in keys]
        outcomes = await asyncio.gather(*calls, return_exceptions=True)
        assert [isinstance(each, Exception) for each in outcomes] == [0, 0, 0, 1, 0]
        assert isinstance(outcomes[3], MisplacedKey)
    assert ends(node) == [0, 9, 0]


async def test_large_batch_is_hashed_on_a_thread_and_not_overtaken(node, monkeypatch) -> None:
    await create_checked(node)
    is_free, find = threading.Event(), placed_keys._find_misplaced

    def slow_find(partition, placement, body):
        if len(body) > 100_000:
            assert threading.current_thread() is not threading.main_thread()
            assert is_free.wait(DEADLINE_S)
        return find(partition, placement, body)

    monkeypatch.setattr(placed_keys, "_find_misplaced", slow_find)
    large = "v" * 200_000
    with held_queue(node):
        first = await queued(node, append(node, "orders@0", keyed(KEYS[0], value=large)))
        second = await queued(node, append(node, "orders@0", keyed(KEYS[0])))
    is_free.set()
    assert [(await each)["first_offset"] for each in (first, second)] == [0, 1]
    await misplaced(node, "orders@0", keyed(KEYS[1], value=large))


async def test_retry_of_a_stored_batch_is_a_duplicate(node) -> None:
    """The topic refuses keys again once the misplaced records are trimmed."""
    await create_topic(node, **COMPACTED)
    once = {"Idempotency-Key": "once"}
    async with kafka(node.config.http) as end:
        idempotent, transactional = await register(end), await register(end, "till")
        await append(node, "orders@2", keyed(KEYS[1]), headers=once)
        assert await kafka_send(end, 2, KEYS[1], (*idempotent, 0)) == 0
        await node.call("POST", f"{STREAM}@2/trim", status=200, json={"before": 2})
        assert await kafka_send(end, 2, KEYS[1], (*transactional, 0), **TILL) == 0
        await append(node, "orders", keyed(KEYS[1]))
        await misplaced(node, "orders@2", keyed(KEYS[1]))
        assert (await append(node, "orders@2", keyed(KEYS[1]), headers=once))["duplicate"]
        assert await kafka_send(end, 2, KEYS[1], (*idempotent, 0)) == 0
        assert await kafka_send(end, 2, KEYS[1], (*transactional, 0), **TILL) == 0
    assert ends(node) == [0, 1, 2]


# ---- races


async def test_append_behind_the_mark_is_refused(entry, leader) -> None:
    await create_topic(entry, **COMPACTED)
    with held_queue(leader):
        routing = await queued(leader, append(entry, "orders", keyed(KEYS[1])))
        late = await queued(leader, misplaced(entry, "orders@2", keyed(KEYS[1])))
    await asyncio.gather(routing, late)
    await reach(leader, KeyStage.CHECKED)


async def test_append_ahead_of_the_mark_splits_the_topic(node) -> None:
    await create_topic(node, **COMPACTED)
    with held_queue(node):
        early = await queued(node, append(node, "orders@2", keyed(KEYS[1])))
        routing = await queued(node, append(node, "orders", keyed(KEYS[1])))
    await asyncio.gather(early, routing)
    await reach(node, KeyStage.SPLIT)


async def test_open_transaction_delays_the_end_of_the_check(node) -> None:
    await create_topic(node, **COMPACTED)
    async with kafka(node.config.http) as end:
        producer = await register(end, "till")
        assert await kafka_send(end, 2, KEYS[1], (*producer, 0), **TILL) == 0
        await append(node, "orders", keyed(KEYS[1]))
        assert await kafka_send(end, 2, KEYS[1], value=None) == RETRY
        assert stage_of(node) is KeyStage.REFUSING
        assert await end_transaction(end, producer) == 0
        await reach(node, KeyStage.SPLIT)
        assert await kafka_send(end, 2, KEYS[1], value=None) == 0


async def test_open_transaction_delays_no_tombstone_of_a_misplaced_value(node) -> None:
    await create_topic(node, **COMPACTED)
    async with kafka(node.config.http) as end:
        ending, staying = await register(end, "till"), await register(end, "other")
        assert await kafka_send(end, 2, KEYS[1], (*ending, 0), **TILL) == 0
        assert await kafka_send(end, 0, KEYS[0], (*staying, 0), transactional_id="other") == 0
        await append(node, "orders", keyed(KEYS[1]))
        assert await end_transaction(end, ending) == 0
        await reach(node, KeyStage.SPLIT)
        assert await kafka_send(end, 2, KEYS[1], value=None) == 0


async def test_staged_transaction_is_checked(node) -> None:
    await create_topic(node, **COMPACTED)
    large = b"v" * 900_000
    async with kafka(node.config.http) as end:
        producer, sequences = await register(end, "till"), itertools.count()

        async def send(key: str) -> int:
            stamp = (*producer, next(sequences))
            return await kafka_send(end, 2, key, stamp, value=large, **TILL)

        while not node.replica._engine.machine.staging_streams:
            assert await send(KEYS[2]) == 0
        assert await send(KEYS[1]) == 0
        await append(node, "orders", keyed(KEYS[1]))
        assert await end_transaction(end, producer) == 0
    await reach(node, KeyStage.SPLIT)


async def test_empty_topic_refuses_by_its_new_number_of_partitions(node) -> None:
    await create_topic(node, **COMPACTED)
    await node.call("POST", f"{STREAM}/partitioner", status=200)
    await reach(node, KeyStage.CHECKED)
    moved = next(key for key in keys_in(1) if partition_of(key.encode(), 5) != 1)
    with held_queue(node):
        growing = await queued(node, alter(node, partitions=5))
        late = await queued(node, misplaced(node, "orders@1", keyed(moved)))
    await asyncio.gather(growing, late)
    await misplaced(node, "orders@4", keyed(next(keys_in(3, 5))))
    await append(node, "orders", keyed(moved))
    await reach(node, KeyStage.CHECKED)


@pytest.mark.slow
async def test_next_leader_refuses_too(cluster) -> None:
    await create_checked(cluster[0])
    await fail_over(cluster)
    for node in cluster:
        await misplaced(node, "orders@2", keyed(KEYS[1]))


# ---- topics that refuse nothing


async def test_topic_that_only_kafka_writes_loses_its_tombstones(node, log) -> None:
    await create_topic(node, partitioner="murmur2", **COMPACTED)
    await get(node, f"{STREAM}/partitioner")
    async with kafka(node.config.http) as end:
        for value in b"v", None:
            assert await kafka_send(end, 2, KEYS[1], value=value) == 0
    await compact(node, log, "orders")
    assert (await tombstone_count(log), stage_of(node)) == (0, None)


async def test_look_up_of_a_partition_routes_no_key(entry, leader) -> None:
    await create_topic(entry, **COMPACTED)
    async with AsyncClient([entry.config.http_url]) as log:
        assert await log.partition("orders", KEYS[1]) == "orders@1"
        assert (await get(leader, STREAM))["config"]["partitioner"] == "murmur2"
        async with kafka(leader.config.http) as end:
            assert await kafka_send(end, 2, KEYS[1]) == 0
        assert stage_of(leader) is None
        await log.trim("orders@2", 1)
        await log.produce("orders", "v", key=KEYS[1])
    await misplaced(entry, "orders@2", keyed(KEYS[1]))


@pytest.mark.parametrize("way", ["produce", "producer", "transaction"])
async def test_append_to_a_partition_that_was_looked_up_routes_keys(entry, leader, way) -> None:
    await create_topic(entry, **COMPACTED)
    async with AsyncClient([entry.config.http_url]) as log:
        for key in KEYS:
            name = await log.partition("orders", key)
            assert key == KEYS[0] or not log._routes.looked_up  # later appends cost no request
            if way == "produce":
                await log.produce(name, "v", key=key)
            elif way == "producer":
                async with log.producer(name) as producer:
                    await producer.send("v", key=key)
            else:
                await log.transact([TxAppend(name, [Record(b"v", key.encode())])])
    await misplaced(entry, "orders@2", keyed(KEYS[1]))
    assert ends(leader) == [1, 1, 1]


@pytest.mark.parametrize("options", [[], ["--by-key", "--partitioner=murmur2"]])
async def test_import_routes_keys_that_name_their_own_partitions(node, options) -> None:
    await create_topic(node, partitioner="murmur2", **COMPACTED)
    rows = ({"stream": f"old@{at}", "key": key, "value": "v"} for at, key in enumerate(KEYS))
    text = "".join(f"{json.dumps(row)}\n" for row in rows).encode()
    done = await cute_here(
        "--server", node.config.http_url, "import", "orders", *options, stdin=text
    )
    assert (done.code, ends(node)) == (0, [1, 1, 1])
    await misplaced(node, "orders@2", keyed(KEYS[1]))


async def test_command_that_names_the_topics_hash_routes_keys(node, shell) -> None:
    await create_topic(node, partitioner="murmur2", **COMPACTED)
    done = await shell(f"produce orders --key {KEYS[1]} --value v --by-key --partitioner murmur2")
    assert (done.code, ends(node)) == (0, [0, 1, 0])
    await misplaced(node, "orders@2", keyed(KEYS[1]))


async def test_split_topic_keeps_its_tombstones_until_it_is_repaired(node, log, shell) -> None:
    await create_split(node)
    await append(node, "orders@0", keyed(KEYS[1]))
    await append(node, "orders", keyed(KEYS[1], value=None))
    await compact(node, log, "orders")
    with pytest.raises(UnknownKey):
        await log.get("orders", KEYS[1])
    await until(lambda: node.replica.status.split_topics)
    diagnosis = await shell("doctor")
    assert (diagnosis.code, b"topic orders" in b" ".join(diagnosis.stdout.split())) == (1, True)
    assert (await shell(f"produce orders --key {KEYS[1]} --tombstone --all-partitions")).code == 0
    await compact(node, log, "orders")
    await until(lambda: stage_of(node) in (KeyStage.SETTLED, KeyStage.CHECKED))
    await misplaced(node, "orders@2", keyed(KEYS[1]))
    await compact(node, log, "orders")
    await reach(node, KeyStage.CHECKED)
    assert await tombstone_count(log) == 0
    await until(lambda: not node.replica.status.split_topics)


@pytest.mark.parametrize("stray_bytes", [0, 1 << 20])
async def test_misplaced_tombstone_splits_while_it_hides_a_value(
    node, monkeypatch, stray_bytes: int
) -> None:
    monkeypatch.setattr(key_placement, "STRAY_BYTES_MAX", stray_bytes)
    await create_topic(node)
    await append(node, "orders", keyed(KEYS[1]))
    await append(node, "orders@0", keyed(KEYS[2], value=None))
    await append(node, "orders@2", keyed(KEYS[1], value=None))
    await alter(node, config=COMPACTED)
    await reach(node, KeyStage.SPLIT)
    await append(node, "orders", keyed(KEYS[1]))
    await reach(node, KeyStage.SETTLED)


async def test_changed_partitioner_ends_the_refusals_and_the_expiry(node, log) -> None:
    await create_checked(node)
    await append(node, "orders", keyed(KEYS[1], value=None))
    await alter(node, config={"partitioner": "unset"})
    await compact(node, log, "orders")
    assert await tombstone_count(log) == 1
    await until(lambda: node.replica.status.split_topics == {"orders": "unset"})
    await append(node, "orders@2", keyed(KEYS[1]))
    await alter(node, config={"partitioner": "murmur2"})
    await reach(node, KeyStage.SPLIT)


@pytest.mark.parametrize("is_split", [False, True])
async def test_mark_of_an_earlier_level_is_checked_again(node, monkeypatch, is_split: bool) -> None:
    await create_topic(node, **COMPACTED)
    await append(node, "orders@1", keyed(KEYS[2] if is_split else KEYS[1]))
    is_free, find = asyncio.Event(), key_placement.KeyScan.find_misplaced

    async def slow_find(*arguments):
        await is_free.wait()
        return await find(*arguments)

    monkeypatch.setattr(key_placement.KeyScan, "find_misplaced", slow_find)
    marks = {"partitioner": "murmur2", **fitting_mark("murmur2", 3)}
    await node.replica.writes.alter_stream("orders", marks, timeout_s=DEADLINE_S)
    await append(node, "orders", keyed(KEYS[0]))
    assert stage_of(node) is None
    is_free.set()
    await reach(node, KeyStage.SPLIT if is_split else KeyStage.CHECKED)


async def test_split_topic_of_an_earlier_level_has_routed_for_good(node) -> None:
    await create_topic(node, **COMPACTED)
    await append(node, "orders@2", keyed(KEYS[1]))
    marks = {"partitioner": "murmur2", **fitting_mark("murmur2", 3)}
    await node.replica.writes.alter_stream("orders", marks, timeout_s=DEADLINE_S)
    await reach(node, KeyStage.SPLIT)
    for policy in "delete", "compact":
        await alter(node, config={"cleanup.policy": policy})
    await append(node, "orders", keyed(KEYS[1], value=None))
    await reach(node, KeyStage.SPLIT)


async def test_held_level_refuses_no_key_and_keeps_tombstones(start_node) -> None:
    node = await start_node(feature_level_max=10)
    async with AsyncClient([node.config.http_url]) as log:
        await create_topic(node, **COMPACTED)
        await append(node, "orders", keyed(KEYS[0]))
        await append(node, "orders@2", keyed(KEYS[1]))
        await append(node, "orders", keyed(KEYS[1], value=None))
        await compact(node, log, "orders")
        assert (await tombstone_count(log), stage_of(node)) == (1, None)
        for change in log.alter_stream, log.create_stream:
            with pytest.raises(InvalidRequest, match="feature level 11"):
                await change("orders", {"partitioner": "none"})


# ---- what clients see


async def test_marks_are_no_settings(node) -> None:
    await create_checked(node)
    await node.call("PUT", STREAM, status=200, json={"partitions": 3, "config": COMPACTED})
    for path in STREAM, f"{STREAM}@1", "/v1/streams":
        assert "partitioner." not in str(await get(node, path))
    topic = {"type": 2, "name": "orders"}
    async with kafka(node.config.http) as end:
        asked = {"wants_synonyms": False, "wants_help": False}
        described = await end.ask(
            "DescribeConfigs", resources=[topic | {"settings": None}], **asked
        )
        assert ("cleanup.policy" in str(described), "partitioner" in str(described)) == (1, 0)
        settings = [{"name": "cleanup.policy", "value": "compact"}]
        resources = [topic | {"settings": settings}]
        altered = await end.ask("AlterConfigs", resources=resources, only_check=False)
        assert altered["resources"][0]["error"] == 0
    assert stage_of(node) is KeyStage.CHECKED


async def test_token_sees_only_its_own_split_topics(start_node, tmp_path) -> None:
    (root := tmp_path / "root").touch(mode=0o600)
    root.write_text("r" * 40)
    node = await start_node(root_token_file=str(root))
    node.http.headers["Authorization"] = f"Bearer {'r' * 40}"
    await create_split(node)
    await until(lambda: node.replica.status.split_topics)
    for name, expected in ("orders", {"orders": "murmur2"}), ("other", {}):
        body = {"name": name, "role": "read", "streams": [name], "groups": ["*"]}
        token = (await node.call("POST", "/v1/tokens", status=200, json=body))["token"]
        async with AsyncClient([node.config.http_url], token=token) as log:
            assert (await log.cluster()).split_topics == expected


# ---- partitioner=none


async def test_programs_place_the_keys_with_partitioner_none(entry, leader) -> None:
    await create_checked(leader)
    await alter(entry, config={"partitioner": "none"})
    for method in "POST", "GET":
        routing = await entry.call(method, f"{STREAM}/partitioner", status=200)
        assert (routing["partitioner"], routing["is_fixed"]) == ("none", True)
    await refused(entry, "POST", RECORDS, "partitioner is none", json=keyed(KEYS[1]))
    part = {"stream": "orders", **keyed(KEYS[1])}
    await refused(entry, "POST", "/v1/tx", "partitioner is none", json={"appends": [part]})
    await append(entry, "orders@2", keyed(KEYS[1], value=None))
    assert (await get(entry, STREAM))["config"]["partitioner"] == "none"
    async with AsyncClient([leader.config.http_url]) as log:
        await compact(leader, log, "orders")
        assert await tombstone_count(log) == 0


async def test_first_use_does_not_replace_a_none_ahead_of_it(node) -> None:
    await create_topic(node)
    with held_queue(node):
        altering = await queued(node, alter(node, config={"partitioner": "none"}))
        first = await queued(node, refused(node, "POST", RECORDS, "none", json=keyed(KEYS[1])))
    await asyncio.gather(altering, first)
    await append(node, "orders", keyed(None))


async def test_no_value_is_in_doubt_with_partitioner_none(node, log) -> None:
    await create_topic(node, partitioner="none")
    await log.produce("orders@2", Record(b"placed", KEYS[1].encode()))
    await log.produce("orders@1", "other", key="other")
    await log.trim("orders@1", 1)
    assert (await log.get("orders", KEYS[1])).value == b"placed"
