"""Every way to write goes through the admission. The tests block its lanes, and set its clock."""

from __future__ import annotations

import asyncio
import gzip
import json
from collections.abc import Iterator
from contextlib import closing, contextmanager

import msgpack
import pytest

from cute_logger.common.units import MiB
from cute_logger.node.requests.admission import turns
from cute_logger.node.requests.admission.turns import Flow
from support import door
from support.write_routes import LEADER_ONLY, ROUTES, Encoded, Sender, encode, post

pytestmark = pytest.mark.slow

BULK = [str(number).ljust(10_000, "x") for number in range(60)]
RECORDS = "/v1/streams/bulk/records"


@pytest.fixture(autouse=True)
def no_widening(monkeypatch) -> None:
    monkeypatch.setattr(turns, "STALL_S", 3600)


@contextmanager
def busy(node) -> Iterator[None]:
    """Occupy the lanes of bulk requests, and stop the clock at 0."""
    admission = node.context.admission
    admission.now = lambda: 0.0
    held = [admission.enter(Flow("other", kind), MiB, 1) for kind in ("packed", "records")]
    assert all(turn.try_start() for turn in held)
    try:
        yield
    finally:
        for turn in held:
            turn.finish()


async def enqueue(node, sender: Sender, request: Encoded) -> None:
    held = node.context.admission.held_bytes
    before = held["bulk"]
    await sender.send(request)
    await node.until(lambda: held["bulk"] > before)


async def leave(node, sender: Sender, waited_s: float) -> None:
    node.context.admission.now, connections = lambda: waited_s, node.context.connections.count
    sender.close()
    await node.until(lambda: node.context.connections.count < connections)


async def stored(node) -> int:
    await node.until(lambda: not node.context.in_flight)
    await node.replica.reads.barrier(timeout_s=60)
    return node.replica.reads.stream("bulk").high_watermark


@pytest.mark.parametrize("route", ROUTES)
async def test_only_a_request_whose_sender_gave_up_is_dropped(node, route) -> None:
    await node.create("bulk")
    await check_departures(node, route)


async def test_follower_drops_a_request_before_forwarding_it(cluster) -> None:
    follower = next(node for node in cluster if not node.replica.status.is_leader)
    await follower.create("bulk")
    for route in ROUTES:
        if route not in LEADER_ONLY:
            await check_departures(follower, route)


async def check_departures(node, route: str) -> None:
    request, first = encode(route, "bulk", BULK), await stored(node)
    gone, hasty, patient = senders = [Sender(node.config.http) for _ in range(3)]
    with busy(node):
        for sender in senders:
            await enqueue(node, sender, request)
        await leave(node, hasty, turns.GIVE_UP_S - 0.01)
        await leave(node, gone, turns.GIVE_UP_S)
    assert await patient.is_acknowledged(request)
    await leave(node, patient, 0)
    # A Kafka client that wants no response says so, with acks=0.
    assert await stored(node) - first == len(BULK) * (1 if route == "kafka" else 2)


@pytest.mark.parametrize("route", ROUTES)
async def test_full_budget_spares_queued_requests_and_other_streams(node, route) -> None:
    await node.create("bulk")
    await node.create("orders")
    bodies, request = node.context.bodies, encode(route, "bulk", BULK)
    queued, filler, late, light = senders = [Sender(node.config.http) for _ in range(4)]
    with busy(node):
        await enqueue(node, queued, request)
        await enqueue(node, filler, encode("json", "bulk", BULK))
        bodies.take(rest := bodies.bytes_max - bodies.taken)
        assert not await late.ask(encode("json", "bulk", BULK))
        assert await light.ask(encode(route, "orders", BULK[:1]))
    assert await queued.is_acknowledged(request)
    assert node.context.load.totals["refused"] == 1
    bodies.give_back(rest)
    for sender in senders:
        sender.close()


@pytest.mark.parametrize("route", ["json", "frames"])
async def test_sender_that_writes_before_it_reads_gets_its_refusal(node, route) -> None:
    await node.create("bulk")
    bodies, request = node.context.bodies, encode(route, "bulk", 6 * BULK)
    with closing(Sender(node.config.http)) as sender:
        bodies.take(bodies.bytes_max)
        assert not await sender.ask(request)
        bodies.give_back(bodies.bytes_max)
        assert await sender.ask(request)


def stamped(form: str, producer: dict[str, int], values: list[str]) -> Encoded:
    if form == "vnd.cute.batch":
        body = door.batch(*map(str.encode, values), stamp=tuple(producer.values()))
    else:
        fields = {"records": [{"value": each} for each in values], "producer": producer}
        body = json.dumps(fields).encode() if form == "json" else msgpack.packb(fields)
    return post(RECORDS, body, f"application/{form}")


@pytest.mark.parametrize("gives_up", [False, True])
@pytest.mark.parametrize("form", ["json", "msgpack", "vnd.cute.batch"])
async def test_producers_small_batch_follows_its_queued_one(node, form, gives_up) -> None:
    await node.create("bulk")
    given = await node.call("POST", "/v1/producers", status=200, json={})
    producer = {"id": given["id"], "epoch": given["epoch"]}
    small = stamped(form, producer | {"sequence": 1}, ["small"])
    with closing(Sender(node.config.http)) as first, closing(Sender(node.config.http)) as second:
        with busy(node):
            await enqueue(node, first, stamped(form, producer | {"sequence": 0}, BULK))
            await enqueue(node, second, small)
            if gives_up:
                await leave(node, first, turns.GIVE_UP_S)
        assert await second.is_acknowledged(small) is not gives_up
        assert await stored(node) == (0 if gives_up else len(BULK) + 1)


@pytest.mark.parametrize(("silent_s", "count"), [(0, len(BULK) + 1), (turns.GIVE_UP_S, 0)])
async def test_framed_backlog_is_dropped_whole_or_not_at_all(node, silent_s, count) -> None:
    await node.create("bulk")
    with busy(node), closing(Sender(node.config.http)) as sender:
        await enqueue(node, sender, encode("frames", "bulk", BULK))
        node.context.admission.now = lambda: 10.0
        await enqueue(node, sender, encode("frames", "bulk", ["small"]))
        await leave(node, sender, 10 + silent_s)
    assert await stored(node) == count


@pytest.mark.parametrize("path", [RECORDS, "/v1/logs/lines?stream=bulk"])
async def test_body_that_expands_beyond_its_estimate_leaves_the_small_lane(node, path) -> None:
    await node.create("bulk")
    body = gzip.compress("\n".join(BULK).encode()) + gzip.compress(b"\n")
    headers = {"Content-Type": "text/plain", "Content-Encoding": "gzip"}
    with busy(node):
        call = asyncio.create_task(node.call("POST", path, status=200, data=body, headers=headers))
        await node.until(lambda: node.context.admission.medium.queue)
    await call
    assert await stored(node) == len(BULK)


async def test_producer_in_a_records_value_ties_no_requests_together(node) -> None:
    await node.create("bulk")
    film = json.dumps({"producer": {"id": 7}})
    large, small = (
        post(RECORDS, msgpack.packb({"records": [{"value": value}]}), "application/msgpack")
        for value in (film + "".join(BULK), film)
    )
    first, second = Sender(node.config.http), Sender(node.config.http)
    with closing(first), closing(second):
        with busy(node):
            await enqueue(node, first, large)
            assert await second.ask(small)
        assert await first.is_acknowledged(large)
