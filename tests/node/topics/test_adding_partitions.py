"""Adding partitions over HTTP and from Python."""

from __future__ import annotations

import asyncio
import json

import pytest

from cute_logger.client import (
    AsyncClient,
    Client,
    Forbidden,
    InvalidRequest,
    TxAppend,
    UnknownStream,
)
from cute_logger.common.attempts import IF_STREAM_ID_HEADER
from cute_logger.node.kafka.protocol.errors import INVALID_PARTITIONS, INVALID_REQUEST
from cute_logger.replication import errors
from cute_logger.replication.engine.upkeep.state_size import (
    INDEX_BYTES,
    POSITION_BYTES,
    STREAM_BYTES,
)
from support.kafka import kafka
from support.waiting import DEADLINE_S, until

pytestmark = pytest.mark.slow

ORDERS = "/v1/streams/orders"
ROOT = "root-token-of-these-tests-0123456789"
THREE = ["orders@0", "orders@1", "orders@2"]


async def names(log: AsyncClient) -> list[str]:
    return [each.name for each in await log.streams()]


async def retention(log: AsyncClient) -> list[object]:
    return [each.config["retention.records"] for each in await log.streams()]


async def test_number_is_the_new_total_and_a_repetition_changes_nothing(node, log) -> None:
    await log.create_stream("orders", {"retention.records": 50}, partitions=2)
    await log.create_stream("orders-eu", partitions=5)
    await log.produce("orders@1", "kept")
    altered = await node.call("PATCH", ORDERS, status=200, json={"partitions": 3})
    assert altered["partitions"] == THREE
    await log.produce("orders@2", "new")
    before = await log.streams()

    assert [*(await log.alter_stream("orders", partitions=3)).partitions] == THREE
    assert await log.streams() == before
    found = await log.streams("orders")
    assert [each.high_watermark for each in found] == [0, 1, 1]
    assert [each.config["retention.records"] for each in found] == [50] * 3
    await node.restart()
    assert [each.id for each in await log.streams()] == [each.id for each in before]


async def test_blocking_client_makes_a_topic_of_a_plain_stream(node) -> None:
    def alter() -> list[str]:
        with Client(node.config.http_url) as log:
            log.create_stream("orders")
            assert not log.alter_stream("orders", partitions=1).partitions
            return [*log.alter_stream("orders", partitions=3).partitions]

    assert await asyncio.to_thread(alter) == THREE


async def test_smaller_number_is_refused_with_the_way_to_copy(node, log) -> None:
    await log.create_stream("orders", partitions=3)
    body = {"partitions": 2, "config": {"retention.records": 7}}
    problem = await node.refused("PATCH", ORDERS, "invalid_request", json=body)
    assert problem["field"] == "partitions"
    assert "expected 3 or more, got 2" in problem["detail"]
    assert "topics.md#copying-to-another-number-of-partitions" in problem["detail"]
    assert await retention(log) == [-1] * 3


@pytest.mark.parametrize(
    ("body", "field"),
    [
        *(({"partitions": each}, "partitions") for each in (0, -1, 1001, 2**63, "3", 2.5, True)),
        *((each, "config") for each in ({}, {"config": None}, {"partitions": None})),
        ({"config": {"partitions": 3}}, "config.partitions"),
        ({"partitions": 3, "config": {"retention.ms": "soon"}}, "config.retention.ms"),
    ],
)
async def test_invalid_body_is_refused(node, log, body, field) -> None:
    await log.create_stream("orders")
    assert (await node.refused("PATCH", ORDERS, "invalid_request", json=body))["field"] == field
    assert await names(log) == ["orders"]


async def test_invalid_arguments_are_refused(log) -> None:
    with pytest.raises(TypeError, match="expected config, partitions or both"):
        await log.alter_stream("orders")
    with pytest.raises(ValueError, match="partitions: expected 1 or more, got 0"):
        await log.alter_stream("orders", partitions=0)
    with pytest.raises(UnknownStream):
        await log.alter_stream("orders", partitions=2)
    assert await names(log) == []


async def test_null_counts_as_absent(node) -> None:
    await node.create("orders")
    await node.call("PATCH", ORDERS, status=200, json={"config": {}, "partitions": None})
    altered = await node.call("PATCH", ORDERS, status=200, json={"config": None, "partitions": 3})
    assert altered["partitions"] == THREE


async def test_settings_and_partitions_change_together_or_not_at_all(log) -> None:
    await log.create_stream("orders", {"immutable": True})
    with pytest.raises(Forbidden, match="immutable"):
        await log.alter_stream("orders", {"retention.records": 7}, partitions=3)
    assert await names(log) == ["orders"]

    altered = await log.alter_stream("orders", {"segment.ms": 70_000}, partitions=3)
    assert (altered.config["segment.ms"], [*altered.partitions]) == (70_000, THREE)
    for each in await log.streams():
        assert (each.config["segment.ms"], each.config["immutable"]) == (70_000, True)


async def test_settings_refused_after_the_partitions_are_no_plain_refusal(
    node, log, monkeypatch
) -> None:
    await log.create_stream("orders")
    writes = node.replica.writes
    add = writes.add_partitions

    async def add_and_lose_the_race(*arguments, **options) -> None:
        await add(*arguments, **options)
        await writes.alter_stream("orders", {"immutable": True}, timeout_s=DEADLINE_S)

    monkeypatch.setattr(writes, "add_partitions", add_and_lose_the_race)
    body = {"partitions": 3, "config": {"retention.records": 7}}
    problem = await node.refused("PATCH", ORDERS, "outcome_unknown", json=body)
    assert "has 3 partitions, but its settings were not changed" in problem["detail"]
    assert await retention(log) == [-1] * 3


async def test_compacted_stream_with_records_is_refused_by_both_protocols(node, log) -> None:
    compact = {"cleanup.policy": "compact"}
    await log.create_stream("orders")
    await log.produce("orders", "a", key="k")
    body = {"partitions": 3, "config": compact}
    problem = await node.refused("PATCH", ORDERS, "invalid_request", json=body)
    assert "topics.md#copying-to-another-number-of-partitions" in problem["detail"]
    assert (await log.stream("orders")).config["cleanup.policy"] == "delete"

    await log.alter_stream("orders", compact, partitions=1)
    await node.refused("PATCH", ORDERS, "invalid_request", json={"partitions": 3})
    async with kafka(node.config.http) as end:
        topics = [{"name": "orders", "partition_count": 3}]
        (result,) = (await end.ask("CreatePartitions", topics=topics, timeout_ms=60_000))["topics"]
    assert (result["error"], result["message"]) == (INVALID_REQUEST, problem["detail"])
    assert await names(log) == ["orders"]


async def test_idle_consumers_and_workers_start_at_zero(log) -> None:
    await log.create_stream("orders", partitions=2)
    await log.create_stream("mails")
    async with log.work("orders", group="workers", partition="all", until_empty=True) as jobs:
        assert [job async for job in jobs] == []
    async with log.consume("mails", group="consumer"):
        await log.alter_stream("orders", partitions=3)
        await log.alter_stream("mails", partitions=2)
    assert await log.committed_offset("workers", "orders@2") == 0
    assert await log.committed_offset("consumer", "mails@1") == 0


async def test_moved_retries_get_their_receipts_after_a_restart_despite_conditions(
    node, log
) -> None:
    await log.create_stream("orders", partitions=2)
    await log.produce("orders@1", "a", idempotency_key="append")
    await log.transact([TxAppend("orders@1", ["b"])], idempotency_key="transaction")
    await log.alter_stream("orders", partitions=3)
    await log.produce("orders@2", "c")
    await node.restart()

    retried = await log.produce("orders@2", "a", idempotency_key="append", if_offset=0)
    assert (retried.stream, retried.first_offset, retried.duplicate) == ("orders@1", 0, True)
    part = TxAppend("orders@2", ["b"], if_offset=0)
    (retried,) = (await log.transact([part], idempotency_key="transaction")).appends
    assert (retried.stream, retried.first_offset, retried.duplicate) == ("orders@1", 1, True)
    assert [each.high_watermark for each in await log.streams()] == [0, 2, 1]


async def test_new_partitions_build_the_shared_index(log) -> None:
    await log.create_stream("orders")
    await log.create_index("orders", "by-key", "key")
    await log.alter_stream("orders", partitions=2)
    await log.produce("orders@1", "a", key="k")

    async def is_indexed() -> bool:
        indexes = await log.indexes("orders@1")
        return [(each.name, each.coverage) for each in indexes] == [("by-key", 1)]

    await until(is_indexed)


async def test_validation_by_kafka_refuses_a_compacted_topic(node, log) -> None:
    await log.create_stream("orders", {"cleanup.policy": "compact"})
    await log.produce("orders", "a", key="k")
    async with kafka(node.config.http) as end:
        topics = [{"name": "orders", "partition_count": 3}]
        response = await end.ask("CreatePartitions", topics=topics, only_check=True, timeout_ms=1)
    assert response["topics"][0]["error"] == INVALID_REQUEST


async def test_moved_retry_of_a_delayed_record_gets_the_original_due_time(log) -> None:
    await log.create_stream("orders")
    await log.produce("orders", "a", idempotency_key="k", delay=60)
    await log.alter_stream("orders", partitions=2)
    assert (await log.produce("orders@1", "a", idempotency_key="k", delay=90)).duplicate


async def test_memory_for_new_partitions_includes_positions_and_indexes(
    node, log, monkeypatch
) -> None:
    await log.create_stream("orders")
    await log.commit_offset("g", "orders", 0)
    await log.create_index("orders", "by-key", "key")
    needed = 2 * (STREAM_BYTES + INDEX_BYTES + POSITION_BYTES + len("g"))
    memory = node.replica._engine.background.memory
    asked: list[int] = []
    monkeypatch.setattr(memory, "has_room", lambda more=0: asked.append(more) or True)
    await log.alter_stream("orders", partitions=3)
    assert needed in asked


async def test_concurrent_calls_end_at_the_largest_total(log) -> None:
    await log.create_stream("orders")
    totals = [3, 6, 6, 2, 5]
    calls = [log.alter_stream("orders", partitions=total) for total in totals]
    outcomes = await asyncio.gather(*calls, return_exceptions=True)
    for total, outcome in zip(totals, outcomes, strict=True):
        is_overtaken = isinstance(outcome, InvalidRequest) and total < 6
        assert is_overtaken or len(outcome.partitions) >= total
    assert len(await names(log)) == 6


async def test_partition_gets_no_partitions_of_its_own(node, log) -> None:
    await log.create_stream("orders", partitions=3)
    with pytest.raises(InvalidRequest, match="orders@1 is a partition"):
        await log.alter_stream("orders@1", partitions=4)
    async with kafka(node.config.http) as end:
        topics = [
            {"name": "orders@1", "partition_count": 4},
            {"name": "orders", "partition_count": 3},
        ]
        response = await end.ask("CreatePartitions", topics=topics, timeout_ms=60_000)
    assert [each["error"] for each in response["topics"]] == [INVALID_REQUEST, INVALID_PARTITIONS]
    assert await names(log) == THREE


@pytest.mark.parametrize("body", [{"partitions": 3}, {"config": {"retention.records": 7}}])
async def test_stream_id_is_a_condition_also_at_a_follower(cluster, body) -> None:
    leader, follower, _ = cluster
    old = await leader.call("PUT", ORDERS, status=201)
    await leader.call("DELETE", ORDERS, status=204)
    new = await leader.call("PUT", ORDERS, status=201)
    stale = {IF_STREAM_ID_HEADER: old["id"]}
    await follower.refused("PATCH", ORDERS, "unknown_stream", json=body, headers=stale)
    assert await leader.call("GET", ORDERS, status=200) == new

    current = {IF_STREAM_ID_HEADER: new["id"]}
    altered = await follower.call("PATCH", ORDERS, status=200, json=body, headers=current)
    assert altered != new
    assert await follower.call("GET", ORDERS, status=200) == altered


async def test_stream_that_is_recreated_in_the_same_entry_is_spared(node) -> None:
    await node.create("orders")
    writes, stream_id = node.replica.writes, node.replica.reads.stream("orders").id
    *_, outcome = await asyncio.gather(
        writes.delete_stream("orders", timeout_s=DEADLINE_S),
        writes.create_stream("orders", {}, timeout_s=DEADLINE_S),
        writes.add_partitions("orders", 3, stream_id, timeout_s=DEADLINE_S),
        return_exceptions=True,
    )
    assert isinstance(outcome, errors.UnknownStream)
    assert node.replica.reads.partitions("orders") == ["orders"]


@pytest.mark.parametrize("cluster", [{"root_token": ROOT}], indirect=True)
async def test_only_admins_add_partitions_and_both_outcomes_are_audited(cluster) -> None:
    leader, follower, _ = (node.config.http_url for node in cluster)
    async with AsyncClient(leader, token=ROOT) as root:
        await root.create_stream("orders")
        writer = await root.create_token("shop", "write", streams=["orders"], groups=["*"])
        admin = await root.create_token("ops", "admin")
        async with AsyncClient(follower, token=writer) as log:
            with pytest.raises(Forbidden, match="requires the role admin"):
                await log.alter_stream("orders", partitions=2)
        async with AsyncClient(follower, token=admin) as log:
            with pytest.raises(Forbidden, match="reserved"):
                await log.alter_stream("_audit", partitions=2)
            await log.alter_stream("orders", partitions=3)
        records = await root.read("_audit", consistency="linearizable")
    events = [json.loads(each.value) for each in records]
    found = [
        (each["who"], each["body"], each["outcome"])
        for each in events
        if each["request"] == f"PATCH {ORDERS}"
    ]
    assert found == [("shop", None, "forbidden"), ("ops", {"partitions": 3}, "done")]
