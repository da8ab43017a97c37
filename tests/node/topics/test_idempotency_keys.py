"""An idempotency key that is sent with a topic's name belongs to the topic."""

from __future__ import annotations

import asyncio
import json
from collections import Counter

import pytest

from cute_logger.client import AsyncClient, Client, IdempotencyConflict
from cute_logger.common.partitioners import partition_of
from cute_logger.replication.errors import IdempotencyConflict as ReplicaConflict
from cute_logger.replication.model.types import Append
from cute_logger.storage.batches.record import Record, encode_records
from support.command import cute_here
from support.waiting import until

from .helpers import (
    KEYS,
    PARTITIONS,
    RECORDS,
    STREAM,
    alter,
    append,
    create_topic,
    ends,
    held_queue,
    keyed,
    keys_in,
    queued,
)

ONCE = {"Idempotency-Key": "once"}
ROOT = "root-token-of-these-tests-0123456789"


@pytest.fixture(params=["node", pytest.param("cluster", marks=pytest.mark.slow)])
def layout(request: pytest.FixtureRequest) -> str:
    return request.param


async def create_routing_topic(node, partitions: int = 3, **config: str) -> None:
    """Create a topic whose first append does not wait for the partitioner to be set."""
    await create_topic(node, partitions, **config)
    await node.call("POST", f"{STREAM}/partitioner", status=200)


async def conflict(node, headers: dict[str, str] = ONCE, path: str = RECORDS, **options) -> str:
    """Send an append that must conflict, and return the partition that has its key."""
    problem = await node.refused("POST", path, "idempotency_conflict", headers=headers, **options)
    return problem["stream"]


async def race(leader, *requests) -> list:
    """Return the results of requests that are all in the leader's queue at once, in this order."""
    with held_queue(leader):
        tasks = [await queued(leader, request) for request in requests]
    return await asyncio.gather(*tasks)


async def test_concurrent_appends_with_one_key_are_stored_once(entry, leader) -> None:
    await create_routing_topic(entry)
    as_lines = ONCE | {"Content-Type": "application/x-ndjson"}
    first, again, *holders = await race(
        leader,
        append(entry, "orders", keyed(KEYS[1]), headers=ONCE),
        append(entry, "orders", keyed(KEYS[1]), headers=ONCE),
        conflict(entry, json=keyed(KEYS[2])),
        conflict(entry, json=keyed(None)),
        conflict(entry, json=keyed(KEYS[2]), params={"create": 1}),
        conflict(entry, json=keyed(KEYS[2], value="too large for the relay" * 9_000)),
        conflict(entry, json=keyed(KEYS[2]) | {"if": {"unchanged": {"key": "k", "since": -1}}}),
        conflict(entry, as_lines, f"{RECORDS}?key_field=id", data=json.dumps({"id": KEYS[2]})),
        conflict(entry, path="/v1/logs/lines?stream=orders", data="a line"),
    )
    assert again == first | {"duplicate": True}
    assert set(holders) == {"orders@1"}
    assert ends(leader) == [0, 1, 0]
    assert not leader.replica._engine.batcher.keys_in_flight.numbers


async def test_key_is_stored_once_within_a_vector(node) -> None:
    await create_routing_topic(node)
    body, routing = encode_records([Record(b"v")]), node.replica.topics.routing("orders")
    appends = [
        Append(name, body, 1, 1, idempotency_key="once", digest=digest, routing=routing)
        for name, digest in [("orders@1", b"a" * 16), ("orders@2", b"b" * 16)]
    ]
    outcomes = {}
    node.replica.writes.submit_appends(
        appends, lambda at, got: outcomes.update(enumerate(got, at)), timeout_s=60
    )
    await until(lambda: len(outcomes) == 2)
    assert isinstance(outcomes[1], ReplicaConflict)
    assert ends(node) == [0, 1, 0]


async def test_key_of_a_refused_append_is_free_and_only_equal_keys_wait(node) -> None:
    await create_routing_topic(node, **{"cleanup.policy": "compact"})
    await append(node, "orders", keyed(KEYS[0]))
    _, waited, other = await race(
        node,
        node.refused("POST", RECORDS, "invalid_request", json=keyed(None), headers=ONCE),
        append(node, "orders", keyed(KEYS[1]), headers=ONCE),
        append(node, "orders", keyed(KEYS[2]), headers={"Idempotency-Key": "other"}),
    )
    assert other["index"] < waited["index"]
    assert ends(node) == [1, 1, 1]


async def test_key_with_a_partitions_name_counts_in_that_partition(node) -> None:
    await create_routing_topic(node)
    copies = [append(node, name, keyed("k", value=name), headers=ONCE) for name in PARTITIONS[:2]]
    *_, holder = await race(node, *copies, conflict(node, json=keyed(KEYS[2])))
    assert holder in PARTITIONS[:2]
    await append(node, "orders@2", keyed(KEYS[2]), headers=ONCE)
    retried = await append(node, "orders", keyed("k", value="orders@0"), headers=ONCE)
    assert (retried["stream"], retried["duplicate"]) == ("orders@0", True)
    assert ends(node) == [1, 1, 1]


@pytest.mark.parametrize("before", [1, 2])
async def test_key_is_stored_once_while_partitions_are_added(entry, leader, before) -> None:
    await create_routing_topic(entry, before)
    body = keyed(next(key for key in keys_in(2) if partition_of(key.encode(), before) == 0))
    first, _, holder, again = await race(
        leader,
        append(entry, "orders", body, headers=ONCE),
        alter(leader, partitions=3),
        conflict(entry, json=keyed(KEYS[1])),
        append(entry, "orders", body, headers=ONCE),
    )
    assert (holder, again["index"], again["duplicate"]) == ("orders@0", first["index"], True)
    assert ends(leader) == [1, 0, 0]


async def test_append_that_has_timed_out_keeps_its_key(node) -> None:
    await create_routing_topic(node)
    backlog = node.replica._engine.machine.backlog
    backlog.is_copying_state = True  # apply pauses
    options = {"json": keyed(KEYS[1]), "headers": ONCE, "params": {"timeout_ms": 100}}
    await node.refused("POST", RECORDS, "outcome_unknown", **options)
    await node.refused("POST", RECORDS, "throttled", **options | {"json": keyed(KEYS[2])})
    backlog.is_copying_state = False
    node.replica.writes.wake()
    assert await conflict(node, json=keyed(KEYS[2])) == "orders@1"
    assert ends(node) == [0, 1, 0]


@pytest.mark.slow
async def test_new_leader_knows_a_key_that_it_has_not_applied_yet(cluster) -> None:
    leader, successor, _ = cluster
    await create_routing_topic(leader)
    await until(lambda: bool(successor.context.stream_config("orders")))
    backlog = successor.replica._engine.machine.backlog
    backlog.is_copying_state = True  # apply pauses
    await append(leader, "orders", keyed(KEYS[1]), headers=ONCE)
    body = {"node": successor.config.id}
    transfer = asyncio.ensure_future(
        leader.call("POST", "/v1/cluster/leader", status=200, json=body)
    )
    await until(lambda: successor.replica.status.is_leader)
    second = await queued(successor, conflict(successor, json=keyed(KEYS[2])))
    assert ends(successor) == [0, 0, 0]
    backlog.is_copying_state = False
    successor.replica.writes.wake()
    await transfer
    assert await second == "orders@1"
    assert ends(successor) == [0, 1, 0]


async def test_clients_send_the_callers_key_with_the_topics_name(entry, leader) -> None:
    await create_routing_topic(entry)
    urls = [entry.config.http_url]

    def produce_in_thread() -> None:
        with Client(urls) as log:
            log.produce("orders", "v", key=KEYS[2], idempotency_key="once")

    async with AsyncClient(urls) as log:
        await log.produce("orders", "fetches the route", key=KEYS[0])
        with held_queue(leader):
            tasks = [
                await queued(leader, log.produce("orders", "v", key=key, idempotency_key="once"))
                for key in KEYS[:2]
            ]
            tasks.append(await queued(leader, asyncio.to_thread(produce_in_thread)))
        outcomes = await asyncio.gather(*tasks, return_exceptions=True)
    assert Counter(map(type, outcomes))[IdempotencyConflict] == 2
    assert ends(leader) == [2, 0, 0]


@pytest.mark.parametrize("option", ["", "--by-key"])
async def test_cute_produce_sends_its_key_with_the_topics_name(node, shell, option) -> None:
    await create_routing_topic(node)
    _, done = await race(
        node,
        append(node, "orders", keyed(KEYS[0]), headers=ONCE),
        shell(f"produce orders --key {KEYS[1]} --value v --idempotency-key once {option}"),
    )
    assert "different records" in done.stderr
    assert ends(node) == [1, 0, 0]


@pytest.mark.parametrize("option", ["--partitioner murmur2", "--by-key --if-offset 0"])
async def test_cute_produce_looks_for_its_key_before_it_picks_a_partition(
    node, shell, option
) -> None:
    await create_routing_topic(node)
    line = f"produce orders --value v --idempotency-key k {option} --key"
    first, again, other = [await shell(f"{line} {key}") for key in (KEYS[1], KEYS[1], KEYS[2])]
    assert (first.code, again.code) == (0, 0)
    assert "different records" in other.stderr
    assert ends(node) == [0, 1, 0]


@pytest.mark.slow
@pytest.mark.parametrize("cluster", [{"root_token": ROOT}], indirect=True)
async def test_token_for_the_topic_is_enough(cluster) -> None:
    leader, follower, _ = cluster
    async with AsyncClient(leader.config.http_url, token=ROOT) as root:
        await root.create_stream("orders", partitions=3)
        token = await root.create_token("shop", "write", streams=["orders"], groups=[])
    line = f"produce orders --value v --idempotency-key k --partitioner murmur2 --key {KEYS[1]}"
    done = await cute_here(*line.split(), CUTE_SERVER=follower.config.http_url, CUTE_TOKEN=token)
    assert done.code == 0, done.stderr
    async with AsyncClient(follower.config.http_url, token=token) as log:
        assert (await log.produce("orders", "v", key=KEYS[1], idempotency_key="k")).duplicate
        with pytest.raises(IdempotencyConflict):
            await log.produce("orders", "v", key=KEYS[2], idempotency_key="k")
    assert ends(leader) == [0, 1, 0]
