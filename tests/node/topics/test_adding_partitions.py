"""Adding partitions over HTTP and from Python."""

from __future__ import annotations

import asyncio
import json

import pytest

from cute_logger.client import AsyncClient, Client, Forbidden, InvalidRequest, UnknownStream
from cute_logger.common.attempts import IF_STREAM_ID_HEADER
from cute_logger.node.kafka.protocol.errors import INVALID_PARTITIONS, INVALID_REQUEST
from cute_logger.replication import errors
from support.kafka import kafka
from support.waiting import DEADLINE_S

pytestmark = pytest.mark.slow

ORDERS = "/v1/streams/orders"
ROOT = "root-token-of-these-tests-0123456789"
THREE = ["orders", "orders@1", "orders@2"]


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
        writer = await root.create_token("shop", "write", streams=["orders"])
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
