"""The memory limit: its warning, what it refuses in each protocol, and what continues."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest

from cute_logger import AsyncClient, LimitReached
from cute_logger.common.units import MiB
from cute_logger.node.kafka.protocol.errors import POLICY_VIOLATION
from cute_logger.node.replica_settings import replica_config
from cute_logger.node.setting_values import parse_memory_limit
from cute_logger.replication import errors
from cute_logger.replication.engine.engine import TICK_S
from cute_logger.replication.engine.upkeep.state_size import StateSize
from cute_logger.replication.runtime.system_memory import read_limit
from support import door, kafka, otlp
from support.activity import refusals
from support.command import cute
from support.replicas import append_of

pytestmark = pytest.mark.slow

RECORDS = "/v1/streams/orders/records"
ONE = {"records": [{"value": "a"}]}
TX = {"appends": [{"stream": "orders", **ONE}]}
FULL = 1
"""A limit that no state fits."""


def set_limit(node: Any, limit: int | None) -> None:
    config = replica_config(replace(node.config, memory_limit=limit))
    node.replica.reconfigure(config.timing, config.limits)


def usage(node: Any) -> Any:
    return next((each for each in node.replica.status.limits() if each.name == "memory"), None)


def keyed(key: str) -> dict[str, Any]:
    return {"headers": {"Idempotency-Key": key}}


async def refused(node: Any, method: str, path: str, **options: Any) -> None:
    problem = await node.refused(method, path, "limit_reached", **options)
    assert problem["limit"] == "memory"


async def count_admitted(calls: list[Any]) -> int:
    outcomes = await asyncio.gather(*calls, return_exceptions=True)
    failures = [each for each in outcomes if isinstance(each, Exception)]
    assert all(isinstance(each, errors.LimitReached) for each in failures), failures
    return len(outcomes) - len(failures)


async def append_keys(node: Any, numbers: range, stream: str = "orders") -> int:
    appends = [append_of(b"a", stream=stream, idempotency_key=f"{n:0200}") for n in numbers]
    return await count_admitted(
        [node.replica.writes.append(each, timeout_s=60) for each in appends]
    )


def test_the_setting_takes_a_size_or_a_word() -> None:
    given = ["auto", "OFF", False, 0, "1GiB", MiB]
    assert [*map(parse_memory_limit, given)] == [None, 0, 0, 0, 1024 * MiB, MiB]
    for wrong in ("lots", 512, True, -1, ""):
        with pytest.raises(ValueError, match="expected auto, off or a size"):
            parse_memory_limit(wrong)


async def test_keys_get_a_warning_then_refusals_until_the_window_is_lowered(start_node) -> None:
    node = await start_node(memory_limit=MiB, retention_period=100)
    await node.create("orders")
    assert not usage(node).detail
    assert await append_keys(node, range(300)) == 300
    await node.until(lambda: usage(node).owner == {"stream": "orders"})
    status = await node.call("GET", "/v1/cluster", status=200)
    (finding,) = (each for each in status["findings"] if each["code"] == "limit_memory")
    assert finding["runbook"] == "memory"
    for words in ("will soon be refused", "n1 needs", "dedupe.window.ms", "stream orders"):
        assert words in finding["reason"]

    await append_keys(node, range(300, 800))
    key_bytes = node.replica.status.state_bytes()["keys"]
    await node.restart()
    assert node.replica.status.state_bytes()["keys"] == key_bytes
    await refused(node, "POST", RECORDS, json=ONE, **keyed("new"))
    assert "are refused" in usage(node).detail
    async with node.http.get(node.url("/metrics")) as response:
        metrics = await response.text()
    assert 'cute_limit{limit="memory"} 1.048576e+06' in metrics
    assert f'cute_state_bytes{{part="keys"}} {key_bytes}' in metrics

    await node.replica.writes.alter_stream("orders", {"dedupe.window.ms": 1}, timeout_s=60)
    await node.until(lambda: not usage(node).detail)
    await node.append("orders", "a", **keyed("new"))


async def test_growth_is_refused_through_leader_and_follower(cluster) -> None:
    leader, follower, _ = cluster
    await leader.create("orders")
    await leader.append("orders", "a")
    set_limit(leader, FULL)
    group = "/v1/groups/new/streams/orders"
    commit = {"group": "new", "stream": "orders", "offset": 0}
    for node in (leader, follower):
        await refused(node, "POST", RECORDS, json=ONE, **keyed("new"))
        await refused(node, "POST", "/v1/logs/lines?stream=orders", data="a\n", **keyed("new"))
        await refused(node, "POST", "/v1/tx", json=TX, **keyed("new"))
        await refused(node, "POST", "/v1/tx", json={"commits": [commit]})
        await refused(node, "PUT", f"{group}/offset", json={"offset": 0})
        await refused(node, "POST", f"{group}/lease", json={"member": "m", "ttl_ms": 9000})
        await refused(node, "POST", f"{group}/jobs", json={"member": "m", "take": 1})
    parts = leader.replica.status.state_bytes()
    assert (parts["keys"], parts["groups"], parts["transactions"]) == (0, 0, 0)

    for node in (leader, follower):
        await refused(node, "PUT", "/v1/streams/new", json={})
        await refused(node, "POST", "/v1/streams/new/records?create=1", json=ONE)
        body = otlp.export("application/json", [otlp.line("a")])
        headers = {"Content-Type": "application/json"}
        await node.call("POST", "/v1/logs", status=503, data=body, headers=headers)
        async with AsyncClient(node.config.http_url) as log:
            with pytest.raises(LimitReached, match="not enough memory for a new idempotency key"):
                await log.produce("orders", "a", idempotency_key="new")
            await log.produce("orders", "a")


async def test_a_vector_of_frames_loses_only_its_new_keys(node) -> None:
    await node.create("orders")

    def frame(number: int, **head: str) -> bytes:
        return door.append(number, door.batch(b"a"), stream="orders", **head)

    async with door.door(node.config.http) as end:
        await end.frame()  # the greeting
        end.send(frame(1, idempotency_key="old"))
        await end.frames(1)
        set_limit(node, FULL)
        end.send(frame(2), frame(3, idempotency_key="new"), frame(4, idempotency_key="old"))
        responses = await end.frames(3)
    assert responses[3].problem()["limit"] == "memory"
    assert responses[2].kind == responses[4].kind != responses[3].kind
    assert node.replica.reads.find("orders").next_offset == 2


async def test_the_retry_of_an_append_in_flight_is_a_duplicate(node) -> None:
    await node.create("orders")
    append = append_of(b"a", stream="orders", idempotency_key="once")
    node.replica.writes.submit_appends([append], lambda *_: None, timeout_s=60)
    set_limit(node, FULL)
    assert (await node.replica.writes.append(append, timeout_s=60)).duplicate


async def test_an_overtaken_append_stays_refused_when_room_returns(node) -> None:
    await node.create("orders")
    outcomes: dict[int, list[Any]] = {}
    for number, limit in enumerate((0, FULL, 0)):
        set_limit(node, limit)
        append = append_of(b"a", stream="orders", idempotency_key=str(number))
        node.replica.writes.submit_appends([append], outcomes.__setitem__, timeout_s=60, at=number)
    await node.until(lambda: len(outcomes) == 3)
    assert outcomes[2][0].first_offset == 1
    assert isinstance(outcomes[1][0], errors.LimitReached)


async def test_other_records_under_a_key_in_flight_are_a_conflict(node) -> None:
    await node.create("orders")
    first = append_of(b"a", stream="orders", idempotency_key="once")
    second = append_of(b"b", stream="orders", idempotency_key="once")
    node.replica.writes.submit_appends([first], lambda *_: None, timeout_s=60)
    set_limit(node, FULL)
    with pytest.raises(errors.IdempotencyConflict):
        await node.replica.writes.append(second, timeout_s=60)


async def test_the_largest_user_is_a_stream_with_all_its_partitions(node) -> None:
    await node.create("orders")
    await node.call("PUT", "/v1/streams/wide", status=201, json={"partitions": 3})
    await append_keys(node, range(100), "wide@1")
    await append_keys(node, range(100), "wide@2")
    await append_keys(node, range(150))
    size = StateSize(node.replica._engine.machine)
    size.parts()
    assert size.largest_key_table == "wide"


async def test_existing_work_and_the_remedies_continue(node) -> None:
    await node.create("orders")
    await node.create("dead")
    await node.append("orders", "a", **keyed("old"))
    await node.call("PUT", "/v1/groups/g/streams/orders/offset", status=200, json={"offset": 0})
    set_limit(node, FULL)

    assert (await node.append("orders", "a", **keyed("old")))["duplicate"]
    other = {"records": [{"value": "b"}]}
    await node.refused("POST", RECORDS, "idempotency_conflict", json=other, **keyed("old"))
    async with AsyncClient(node.config.http_url) as log:
        await log.create_stream("orders")
        async with log.work("orders", group="g", attempts=1, dead_letters="dead") as jobs:
            (await anext(jobs)).reject("wrong")
        await node.until(lambda: node.replica.reads.find("dead").next_offset == 1)
        await log.resend("dead", 0)
        await log.produce("orders", "b")
    commits = {"commits": [{"group": "g", "stream": "dead", "offset": 1}]}
    await node.call("POST", "/v1/tx", status=200, json=TX | commits, **keyed("consumer"))
    await node.call("POST", "/v1/tx", status=200, json=TX, **keyed("0" * 32))
    assert len((await node.read("orders"))["records"]) == 5

    writes = node.replica.writes
    await writes.trim("orders", 1, timeout_s=60)
    await node.call("DELETE", "/v1/groups/g", status=204)
    await writes.delete_stream("orders", timeout_s=60)
    parts = node.replica.status.state_bytes()
    assert (parts["keys"], parts["groups"]) == (0, 0)
    await writes.append_system_record("_audit", b"{}", key="event", timeout_s=60)


async def test_keys_that_replace_others_are_admitted(start_node) -> None:
    node = await start_node(retention_period=3_600_000)
    await node.create("orders")
    await append_keys(node, range(10))
    set_limit(node, FULL)
    alter = node.replica.writes.alter_stream

    await alter("orders", {"dedupe.max.entries": 5}, timeout_s=60)
    assert await append_keys(node, range(10, 20)) == 10
    assert await append_keys(node, range(20, 30)) == 10
    await refused(node, "POST", RECORDS, json=ONE, **keyed("k" * 250))

    await alter("orders", {"dedupe.max.entries": 100, "dedupe.window.ms": 1}, timeout_s=60)
    await asyncio.sleep(2 * TICK_S)  # the five keys expire
    assert await append_keys(node, range(30, 80)) >= 5
    assert node.replica.reads.find("orders").keys.count <= 5


async def test_concurrent_creations_share_the_room(start_node) -> None:
    node = await start_node(memory_limit=MiB)
    create = node.replica.writes.create_stream
    assert await count_admitted([create("wide", {}, partitions=1000, timeout_s=60)]) == 0
    same = [create("same", {}, partitions=8, timeout_s=60) for _ in range(5)]
    assert await count_admitted(same) == 5
    assert 0 < await count_admitted([create(f"s{n}", {}, timeout_s=60) for n in range(50)]) < 50
    assert 0.98 * MiB < usage(node).used < MiB


async def test_kafka_clients_keep_their_topics_and_groups(node) -> None:
    await node.create("orders")
    await node.call("PUT", "/v1/groups/old/streams/orders/offset", status=200, json={"offset": 0})
    set_limit(node, FULL)
    async with kafka.kafka(node.config.http) as end:
        names = [{"name": name} for name in ("_new", "orders")]
        listed = await end.ask("Metadata", 8, topics=names, may_create=True)
        assert [topic["error"] for topic in listed["topics"]] == [POLICY_VIOLATION, 0]
        assert (await refusals(node))["", "limit_reached"] == 1
        topic = {
            "name": "new",
            "partition_count": 1,
            "replica_count": 1,
            "assignments": [],
            "settings": [],
        }
        created = await end.ask("CreateTopics", topics=[topic], timeout_ms=60_000)
        assert created["topics"][0]["error"] == POLICY_VIOLATION
        topic = {"name": "orders", "partition_count": 2}
        widened = await end.ask("CreatePartitions", topics=[topic], timeout_ms=60_000)
        assert widened["topics"][0]["error"] == POLICY_VIOLATION
        records = kafka.of("orders", records=[kafka.batch(b"a")])
        produced = await end.ask("Produce", 8, acks=-1, timeout_ms=60_000, topics=records)
        assert kafka.one(produced["topics"])["error"] == 0

        for group, error in (("new", POLICY_VIOLATION), ("old", 0)):
            offsets = kafka.of("orders", offset=1)
            committed = await end.ask(
                "OffsetCommit", 7, group=group, generation=-1, member="", topics=offsets
            )
            assert kafka.one(committed["topics"])["error"] == error
            joined = await end.ask(
                "JoinGroup", 2, group=group, member="", session_ms=30_000, rebalance_ms=1,
                protocol_type="consumer", protocols=[{"name": "range", "metadata": b""}],
            )  # fmt: skip
            assert joined["error"] == error


async def test_refused_partitions_leave_the_settings_as_they_were(node) -> None:
    await node.create("orders")
    set_limit(node, FULL)
    both = {"partitions": 2, "config": {"retention.records": 7}}
    await refused(node, "PATCH", "/v1/streams/orders", json=both)
    same = await node.call("PATCH", "/v1/streams/orders", status=200, json={"partitions": 1})
    assert (same["config"]["retention.records"], "partitions" in same) == (-1, False)


async def test_partitions_are_added_if_room_appears_while_they_wait(node) -> None:
    await node.create("orders")
    stream_id = node.replica.reads.stream("orders").id
    set_limit(node, FULL)
    adding = asyncio.create_task(
        node.replica.writes.add_partitions("orders", 3, stream_id, timeout_s=60)
    )
    await asyncio.sleep(0)  # the command is queued, with a refusal that is not final yet
    set_limit(node, 0)
    await adding
    assert node.replica.reads.partition_count("orders") == 3


@pytest.mark.real
async def test_shipping_a_pipe_waits_for_room(node) -> None:
    await node.create("logs")
    set_limit(node, FULL)
    shipping = asyncio.create_task(
        cute("ship", "logs", "-", stdin=b"line\n", CUTE_SERVER=node.config.http_url)
    )
    budget = node.replica.writes._engine.background.memory
    with patch.object(budget, "refusal", wraps=budget.refusal) as refusal:
        await node.until(lambda: shipping.done() or refusal.call_count > 3)
    set_limit(node, 0)
    done = await shipping
    assert (done.code, node.replica.reads.find("logs").next_offset) == (0, 1), done.stderr
    assert "not enough memory" in done.stderr


async def test_the_smallest_member_decides_until_it_is_removed(cluster) -> None:
    leader, small, other = cluster
    assert usage(leader).limit == read_limit(Path("/"), {}).limit_bytes
    set_limit(leader, 0)
    set_limit(other, 0)
    set_limit(small, FULL)
    await leader.until(lambda: usage(leader).limit == FULL)
    assert f"{small.config.id} needs" in usage(leader).detail

    await small.replica.stop()
    small.context.replica = None
    await leader.until(lambda: not all(n.connected for n in leader.replica.status.cluster().nodes))
    await refused(leader, "PUT", "/v1/streams/new", json={})

    async with AsyncClient(leader.config.http_url) as log:
        await log.remove_member(small.config.id)
    await leader.until(lambda: usage(leader) is None)
    await leader.create("new")


@pytest.mark.parametrize("cluster", [{"root_token": "r" * 40}], indirect=True)
async def test_a_tenant_learns_of_the_limit_but_not_of_other_streams(cluster) -> None:
    node = cluster[0]
    async with AsyncClient(node.config.http_url, token="r" * 40) as root:
        await root.create_stream("orders")
        await append_keys(node, range(200))
        set_limit(node, FULL)
        token = await root.create_token("tenant", role="write", streams=["own"], groups=["*"])
    await node.until(lambda: usage(node).owner == {"stream": "orders"})
    headers = {"Authorization": f"Bearer {token}"}
    status = await node.call("GET", "/v1/cluster", status=200, headers=headers)
    problem = await node.refused("PUT", "/v1/streams/own", "limit_reached", headers=headers)
    assert "limit_memory" in [each["code"] for each in status["findings"]]
    assert "orders" not in str([status, problem])
