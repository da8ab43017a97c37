"""The memory that a node holds for its clients is counted, bounded and freed, on every protocol.

The tests count Python's allocations, with the garbage collector turned off.
"""

from __future__ import annotations

import asyncio
import gc
import socket
import ssl
import tracemalloc
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import ExitStack, asynccontextmanager
from functools import partial
from random import Random
from typing import Any
from unittest.mock import AsyncMock

import msgpack
import pytest

from cute_logger.client import AsyncClient, Record, TxAppend
from cute_logger.client.protocol.frames import page_parts
from cute_logger.common import frames
from cute_logger.common.units import KiB, MiB
from cute_logger.node.frames.connection import FramedConnection
from cute_logger.node.http import forward
from cute_logger.node.http.connection import HttpConnection
from cute_logger.node.http.forward import Forwarder
from cute_logger.node.http.leader_watch import NotConnected
from cute_logger.node.kafka.connection import KafkaConnection
from cute_logger.node.requests import binary_connection, budgets
from cute_logger.node.requests.admission.access import ANYBODY
from cute_logger.node.requests.problems import Problem
from cute_logger.node.requests.reads import pages
from support import door, kafka
from support.certificates import certified, settings_of
from support.departing import DepartingClient
from support.waiting import DEADLINE_S, until

from .kafka.test_connection import fetched
from .test_departing_clients import http

pytestmark = [pytest.mark.slow, pytest.mark.interpreter]

VALUE = Random(0).randbytes(25_000).hex()
LARGE_VALUE = 2 * VALUE
"""A value that no small response takes."""
COUNT = 40
PAGE_BYTES = COUNT * len(VALUE)
"""Size of the one batch of the stream `s`: 2 MB."""
SLACK_BYTES = 400 * KiB
"""Allocations that are not counted: a connection's objects, and the test's own."""
RECORDS = "/v1/streams/s/records"
PARTITION = {"offset": 0, "fetched_epoch": -1, "log_start_offset": -1, "bytes_max": MiB}
JOBS = "/v1/groups/g/streams/s/jobs"


def follow(request_id: int = 1, stream: str = "s") -> bytes:
    head = {"stream": stream, "credit": 16 * MiB, "offset": 0}
    return door.frame(request_id, frames.FOLLOW, msgpack.packb(head))


def fetch() -> bytes:
    topics = kafka.of("s", offset=0, bytes_max=4 * MiB)
    fields = {"replica": -1, "isolation": 0, "wait_ms": 0, "bytes_min": 1, "bytes_max": 4 * MiB}
    return kafka.request("Fetch", 4, **fields, topics=topics)


READS = {
    "JSON": http("GET", f"{RECORDS}?max_bytes={4 * MiB}"),
    "descending": http("GET", f"{RECORDS}?order=desc"),
    "batches": http("GET", RECORDS, Accept="application/vnd.cute.batch"),
    "filter": http("GET", f"{RECORDS}?contains=a"),
    "pattern": http("GET", "/v1/log?streams=s*"),
    "pattern as bodies": http("GET", "/v1/log?streams=s*", Accept="application/vnd.cute.log"),
    "events": http("GET", RECORDS, Accept="text/event-stream"),
    "events of a pattern": http("GET", "/v1/log?streams=s*", Accept="text/event-stream"),
    "jobs": http("POST", JOBS, {"take": COUNT, "ttl_ms": 1}),
    "frames": frames.PREAMBLE + follow(),
    "Kafka": fetch(),
    "backup": http("GET", "/v1/backup/segment?stream=1&base_offset=0&max_bytes=1000000"),
}
LIVE_READS = (
    http("GET", "/v1/streams/small/records", Accept="text/event-stream"),
    frames.PREAMBLE + follow(1, "small"),
)


class Served:
    """A node with the stream `s`, whose sockets take little of a response."""

    def __init__(self, node: Any, ca: Any) -> None:
        self.node, self.responses, self.ca = node, node.context.responses, ca
        self.trust = ca and ssl.create_default_context(cafile=ca)
        self.sockets = ExitStack()
        (listening,) = node.server._listening.sockets
        listening.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 16 * KiB)

    def client(self) -> AsyncClient:
        return AsyncClient(self.node.config.http_url, ca=self.ca, timeout=DEADLINE_S)

    async def send(self, request: bytes) -> DepartingClient:
        client = DepartingClient(self.trust)
        self.sockets.enter_context(client.socket)
        await client.connect(self.node.config.http)
        await client.send(request)
        return client

    async def stall(self, request: bytes) -> DepartingClient:
        """Return a client that has stopped within a large response."""
        client = await self.send(request)
        await receive(client, 30 * KiB)
        return client


async def receive(client: DepartingClient, size: int) -> None:
    async with asyncio.timeout(DEADLINE_S):
        while size > 0:
            size -= len(await client.receive())


async def status_of(client: DepartingClient) -> int:
    async with asyncio.timeout(DEADLINE_S):
        return int((await client.receive())[9:12])


@asynccontextmanager
async def serve(node: Any, ca: Any = None, value: str = VALUE) -> AsyncIterator[Served]:
    served = Served(node, ca)
    async with served.client() as log:
        await log.produce("s", [Record(value, key=str(n)) for n in range(COUNT)], create=True)
        await log.produce("small", "a", create=True)
    with served.sockets:
        yield served


@pytest.fixture(params=["plain", "TLS"])
async def served(request, start_node, tmp_path) -> AsyncIterator[Served]:
    settings, ca = {}, None
    if request.param == "TLS":
        certified(tmp_path / "certs", "n1")
        settings, ca = settings_of(tmp_path / "certs", "n1"), tmp_path / "certs/ca.pem"
    async with serve(await start_node(**settings), ca) as served:
        yield served


@pytest.fixture
def measure() -> Iterator[Callable[[], Callable[[], int]]]:
    """A function that begins to count; its result returns the bytes that are allocated since."""

    def begin() -> Callable[[], int]:
        gc.collect()
        gc.disable()
        tracemalloc.stop()
        tracemalloc.start()
        return lambda: tracemalloc.get_traced_memory()[0]

    yield begin
    tracemalloc.stop()
    gc.enable()


async def test_stalled_reader_holds_only_what_is_counted_until_it_leaves(served, measure) -> None:
    responses = served.responses
    await served.node.replica.backups.checkpoint(timeout_s=DEADLINE_S)  # it writes the segment
    for name, request in READS.items():
        await (await served.stall(request)).leave("reset")  # this fills the caches
        await until(lambda: not responses.taken)
        allocated = measure()
        client = await served.stall(request)
        await until(lambda: 0 < responses.taken <= PAGE_BYTES + 20 * KiB, what=name)
        await until(lambda: allocated() <= responses.taken + SLACK_BYTES, what=name)  # noqa: B023
        assert responses.taken > PAGE_BYTES // 4, name
        await client.leave("reset")
        await until(lambda: not responses.taken and allocated() < SLACK_BYTES, what=name)  # noqa: B023


@pytest.mark.parametrize("name", ["JSON", "events", "frames", "Kafka"])
async def test_slow_reader_holds_only_the_unsent_part_of_its_page(served, measure, name) -> None:
    allocated = measure()
    client = await served.send(READS[name])
    await receive(client, PAGE_BYTES * 3 // 4)
    rest_bytes = PAGE_BYTES // 4 + 150 * KiB
    await until(lambda: 0 < served.responses.taken <= rest_bytes)
    await until(lambda: allocated() <= rest_bytes + SLACK_BYTES)


async def test_closed_connections_are_freed_without_the_collector(served, measure) -> None:
    def count() -> int:
        kinds = (HttpConnection, FramedConnection, KafkaConnection, asyncio.sslproto.SSLProtocol)
        return sum(isinstance(each, kinds) for each in gc.get_objects())

    append = http("POST", RECORDS, {"records": [{"value": VALUE}] * 10})
    http_feeds = served.node.server._http._parts.feeds
    await until(lambda: not served.node.context.connections.count)
    measure()
    tracemalloc.stop()
    before = count()
    for way in ("reset", "close", "TLS shutdown"):
        for name in ("JSON", "events", "jobs", "frames", "Kafka"):
            await (await served.stall(READS[name])).leave(way)
        for request in LIVE_READS:
            polling = await served.send(request)
            await until(lambda: served.node.server.feeds._feeds or http_feeds._feeds)
            await polling.leave(way)
            await until(lambda: not served.node.context.readers)
        await (await served.send(append[:-100])).leave(way)
        bodies = served.node.context.bodies
        await until(lambda: not bodies.taken)  # noqa: B023
        bodies.take(room := bodies.bytes_max)
        bodies.taken += room  # beyond the overdraft too
        refused = await served.send(append)  # its body is skipped
        assert await status_of(refused) == 429
        bodies.give_back(2 * room)
        await refused.leave(way)
    await until(lambda: count() <= before)


@pytest.mark.parametrize("served", ["TLS"], indirect=True)
async def test_openssl_never_buffers_more_than_a_record(served, monkeypatch) -> None:
    """Its buffers keep their largest size until the connection is closed."""
    largest, wrap_bio = [0], ssl.SSLContext.wrap_bio

    def watched(context, incoming, outgoing, server_side=False, *args, **options):
        def call(method, *arguments):
            largest[0] = max(largest[0], incoming.pending)
            result = method(*arguments)
            largest[0] = max(largest[0], outgoing.pending)
            return result

        wrapped = wrap_bio(context, incoming, outgoing, server_side, *args, **options)
        if server_side:
            wrapped.read, wrapped.write = partial(call, wrapped.read), partial(call, wrapped.write)
        return wrapped

    monkeypatch.setattr(ssl.SSLContext, "wrap_bio", watched)
    async with served.client() as log:
        await log.produce("s", [VALUE] * COUNT)
        assert len(await log.read("s", limit=COUNT)) == COUNT
    append = http("POST", RECORDS, {"records": [{"value": VALUE}] * COUNT})
    assert await status_of(await served.send(append)) == 200
    await receive(await served.send(READS["Kafka"]), PAGE_BYTES)
    assert 16 * KiB <= largest[0] <= 17 * KiB


@pytest.mark.parametrize("protocol", ["frames", "Kafka"])
async def test_start_of_a_request_does_not_keep_the_one_before(node, measure, protocol) -> None:
    if protocol == "frames":
        request = frames.PREAMBLE + door.append(1, bytes(PAGE_BYTES))  # refused, so in no cache
    else:
        topics = kafka.of("missing", records=[kafka.batch(*[VALUE.encode()] * COUNT)])
        request = kafka.request("Produce", 7, acks=-1, timeout_ms=1000, topics=topics)
    request += b"\0\0"
    async with serve(node) as served:
        allocated = measure()
        await served.send(request)
        await until(lambda: tracemalloc.get_traced_memory()[1] > 2 * PAGE_BYTES)
        await until(lambda: not node.context.in_flight and allocated() < SLACK_BYTES)


@pytest.mark.parametrize(
    "request_of",
    [
        lambda n: http("GET", "/v1/log?streams=s*&limit=1"),
        lambda n: http("GET", f"{RECORDS}?timestamp=1700000000000&until=0"),
        lambda n: http("POST", f"/v1/groups/g{n}/streams/s/jobs", {"take": 1}),
    ],
    ids=["pattern", "time", "job"],
)
async def test_readers_wait_for_the_decoder_without_uncounted_batches(
    start_node, measure, request_of
) -> None:
    node, count = await start_node(cache_bytes=MiB, answers_bytes_max=16 * MiB), 40
    async with serve(node) as served:
        reads = node.replica.reads
        await until(lambda: not reads.cached(reads.find("s"), 0, 1))
        measure()
        begun = node.context.traffic.requests.total
        before = begun()
        async with reads.decoder._threads, reads.decoder._threads:
            clients = [await served.send(request_of(n)) for n in range(count)]
            await until(lambda: begun() + node.context.in_flight >= before + count)
            for _ in range(3 * count):  # the reads that were queued before are done afterwards
                await reads.run(lambda: None)
            assert tracemalloc.get_traced_memory()[1] < count * PAGE_BYTES / 2
        assert {await status_of(client) for client in clients} <= {200, 429}


async def test_pattern_read_counts_each_stream_before_it_reads_the_next(node, monkeypatch) -> None:
    async with AsyncClient(node.config.http_url, timeout=DEADLINE_S) as log:
        for name in "abcd":
            await log.create_stream(name)
        await log.transact([TxAppend(name, [VALUE] * 8) for name in "abcd"])
    responses, reads = node.context.responses, node.replica.reads
    monkeypatch.setattr(reads, "batches", batches := AsyncMock(wraps=reads.batches))
    responses.take(taken := responses.bytes_max - 600 * KiB)
    monkeypatch.setattr(budgets, "WAIT_S", 0)
    await node.refused("GET", "/v1/log?streams=a,b,c,d", "throttled")
    responses.give_back(taken)
    assert batches.call_count == 2


async def test_small_batch_does_not_wait_for_the_decoder(node) -> None:
    async with serve(node) as served, served.client() as log:
        await log.produce("s", "small")
        reads = node.replica.reads
        async with reads.decoder._threads, reads.decoder._threads:
            for _ in range(12):
                await served.send(http("GET", f"{RECORDS}?timestamp=1700000000000&until=0"))
            await until(lambda: reads._queued_reads)
            (record,) = (await node.read("s", offset=COUNT, append_time=1))["records"]
            assert record["value"] == "small"


# ---- without room


@asynccontextmanager
async def without_room(served: Served) -> AsyncIterator[None]:
    """Fill the response budget with stalled readers, who leave at the end."""
    clients = []
    while not clients or await status_of(clients[-1]) == 200:
        clients.append(await served.send(READS["batches"]))
    excess = served.responses.bytes_max  # the kernel may still take bytes of those readers
    served.responses.count_unsent(excess)  # as many small responses would
    try:
        yield
    finally:
        served.responses.count_unsent(-excess)
        for client in clients:
            await client.leave("reset")


async def test_stalled_readers_delay_no_small_read_append_or_report(served) -> None:
    async with served.client() as log, log.work("small", group="g") as jobs, without_room(served):
        await log.produce("small", "b")
        assert [record.value for record in await log.read("small")] == [b"a", b"b"]
        assert await status_of(await served.send(http("GET", f"{RECORDS}?limit=1"))) == 200
        async with await anext(aiter(jobs)) as job:
            assert job.record.value == b"a"
        assert await status_of(await served.send(http("POST", JOBS, {"take": 0}))) == 200
        assert await status_of(await served.send(READS["batches"])) == 429


@pytest.mark.parametrize(
    "query",
    [
        "limit=1",
        f"offset={COUNT - 1}",
        "until=1",
        "key=1",
        "contains=a&limit=1",
        "order=desc&limit=1",
    ],
)
async def test_one_record_of_a_large_batch_is_read_without_room(node, query) -> None:
    async with serve(node) as served, without_room(served):
        await node.call("GET", f"{RECORDS}?{query}", status=200)


async def test_empty_page_of_large_records_is_read_without_room(node) -> None:
    async with serve(node) as served, served.client() as log:
        await log.produce("large", VALUE * 4, create=True)
        async with without_room(served):
            await node.call("GET", "/v1/streams/large/records?until=0", status=200)


async def test_large_last_record_among_small_ones_is_not_decoded_without_room(
    node, monkeypatch
) -> None:
    async with serve(node) as served, served.client() as log:
        await log.produce("small", ["a"] * 1000)
        await log.produce("small", VALUE * 18)
        async with without_room(served):
            monkeypatch.setattr(pages, "visit_batches", visit := AsyncMock())
            await node.refused("GET", "/v1/streams/small/records?offset=1001", "throttled")
            visit.assert_not_called()


async def test_small_page_that_ends_at_until_holds_only_its_batch(node) -> None:
    async with serve(node) as served, served.client() as log:
        for _ in range(30):
            await log.produce("medium", [VALUE] * 2, create=True)
        building_bytes = served.responses.bytes_max // 4 - MiB
        async with without_room(served):
            served.responses.taken += building_bytes
            path = f"/v1/streams/medium/records?until=1&max_bytes={4 * MiB}"
            await node.call("GET", path, status=200)
            served.responses.give_back(building_bytes)


async def test_read_that_only_seemed_small_needs_room(node) -> None:
    async with serve(node) as served, served.client() as log:
        await log.produce("small", [VALUE * 18, *["a"] * 1000, VALUE * 18])
        async with without_room(served):
            for query in ("offset=1", "order=desc", "contains=0"):
                await node.refused("GET", f"/v1/streams/small/records?limit=1&{query}", "throttled")
            path = "/v1/streams/small/records?limit=1&offset=1"
            client = await served.send(http("GET", path, Accept="text/event-stream"))
            await until(served.responses._large_queue.locked)
        await receive(client, 18 * len(VALUE))


async def test_stalled_event_streams_leave_room_to_build_small_pages(start_node) -> None:
    async with serve(await start_node(answers_bytes_max=16 * MiB)) as served:
        for _ in range(12):
            await served.send(READS["events"])
        await until(lambda: served.responses.unsent_bytes > 12 * MiB)
        await until(lambda: served.responses.taken == served.responses.unsent_bytes)


@pytest.mark.parametrize("name", ["events", "events of a pattern"])
async def test_event_stream_frees_the_records_that_it_has_encoded(
    node, measure, monkeypatch, name
) -> None:
    async with serve(node) as served:
        responses = served.responses
        await (await served.stall(READS[name])).leave("reset")  # this fills the caches
        await until(lambda: not responses.taken)
        monkeypatch.setattr(responses, "fits_behind", lambda *_: False)  # the room is used up
        allocated = measure()
        await receive(await served.send(READS[name]), PAGE_BYTES * 3 // 4)
        await until(lambda: 0 < responses.taken <= PAGE_BYTES // 4)
        await until(lambda: allocated() <= PAGE_BYTES // 4 + SLACK_BYTES)


async def test_event_that_waits_for_its_client_is_counted(node, monkeypatch) -> None:
    async with serve(node) as served, served.client() as log:
        await log.produce("escaped", [VALUE * 8, "\1" * 300_000], create=True)
        monkeypatch.setattr(served.responses, "fits_behind", lambda *_: False)
        await served.stall(http("GET", "/v1/streams/escaped/records", Accept="text/event-stream"))
        await until(lambda: served.responses.taken > 6 * 300_000)


async def test_fetch_without_room_ends_when_another_request_is_queued(node, monkeypatch) -> None:
    monkeypatch.setattr(budgets, "WAIT_S", 10 * DEADLINE_S)
    async with serve(node) as served, kafka.kafka(node.config.http) as end:
        served.responses.count_unsent(served.responses.bytes_max)
        fetching = end.send("Fetch", 12, **fetched() | {"topics": kafka.of("s", **PARTITION)})
        await until(served.responses._large_queue.locked)
        asking = end.send("ApiVersions", 0)
        assert not kafka.one((await end.answer(fetching))["topics"])["records"]
        assert (await end.answer(asking))["error"] == 0
        served.responses.count_unsent(-served.responses.bytes_max)


@pytest.mark.parametrize("served", ["TLS"], indirect=True)
async def test_stalled_tls_consumer_is_closed_only_while_room_is_short(served, monkeypatch) -> None:
    monkeypatch.setattr(binary_connection, "WATCH_S", 0.02)
    monkeypatch.setattr(binary_connection, "IDLE_S", float("inf"))
    connections = served.node.context.connections
    await until(lambda: not connections.binary)
    await served.stall(READS["Kafka"])
    (connection,) = connections.binary
    await until(lambda: connection._idle_s > 0.1 or not connections.binary)
    assert connections.binary
    served.responses.refused_at = float("inf")
    await until(lambda: not connections.binary)


@pytest.mark.parametrize("name", ["JSON", "batches", "pattern", "filter"])
async def test_large_read_without_room_is_refused(node, name) -> None:
    async with serve(node) as served, without_room(served):
        assert await status_of(await served.send(READS[name])) == 429


async def test_large_value_of_a_key_is_refused_without_room(node) -> None:
    async with serve(node) as served, served.client() as log:
        await log.produce("s", VALUE * 18, key="large")
        async with without_room(served):
            await node.refused("GET", "/v1/streams/s/keys/large", "throttled")
            await node.call("GET", "/v1/streams/s/keys/1", status=200)


@pytest.mark.parametrize("is_live", [False, True])
async def test_subscriber_without_room_gets_heartbeats_and_then_its_page(
    node, monkeypatch, is_live
) -> None:
    monkeypatch.setattr("cute_logger.node.frames.codec.BEAT_S", 0.02)
    stream = "new" if is_live else "s"
    async with serve(node) as served, door.door(node.config.http) as end, served.client() as log:
        await log.create_stream("new")
        await end.frame()
        async with without_room(served):
            end.send(follow(1, stream))
            if is_live:
                await until(lambda: node.server.feeds._feeds)
                await log.produce("new", [VALUE] * COUNT)
            heads = []
            while sum(head.high_watermark == COUNT for head in heads) < 3:
                came = await end.frame()
                assert came.kind == frames.PAGE
                heads.append(page_parts(came.payload)[0])
            assert {head.next_offset for head in heads} == {0}
        async with asyncio.timeout(DEADLINE_S):
            while (head := page_parts((await end.frame()).payload)[0]).next_offset == 0:
                pass
        assert (head.offset, head.next_offset) == (0, COUNT)


@pytest.mark.parametrize("name", ["events", "events of a pattern", "Kafka"])
async def test_reader_that_cannot_be_refused_gets_its_page_once_there_is_room(node, name) -> None:
    async with serve(node) as served:
        async with without_room(served):
            client = await served.send(READS[name])
            await until(served.responses._large_queue.locked)
        if name == "Kafka":
            await client.send(READS[name])  # the first one may have timed out
        await receive(client, PAGE_BYTES)


async def test_subscribers_of_a_connection_have_one_unsent_page(node) -> None:
    async with serve(node) as served:
        client = await served.stall(frames.PREAMBLE + b"".join(map(follow, range(1, 9))))
        for _ in range(7):
            assert served.responses.taken <= PAGE_BYTES + 100 * KiB
            await receive(client, PAGE_BYTES)


async def test_live_subscribers_get_a_large_page_only_within_the_budget(start_node) -> None:
    node = await start_node(answers_bytes_max=16 * MiB)
    async with serve(node) as served, served.client() as log:
        await log.create_stream("new")
        clients = [await served.send(frames.PREAMBLE + follow(1, "new")) for _ in range(12)]
        await until(lambda: node.server.feeds._feeds)
        (feed,) = node.server.feeds._feeds.values()
        await until(lambda: len(feed._subscribers) == 12)
        await log.produce("new", [VALUE] * COUNT)
        await until(served.responses._large_queue.locked)
        assert 8 * MiB < served.responses.taken <= 16 * MiB
        await asyncio.gather(*(receive(client, PAGE_BYTES) for client in clients))


@pytest.mark.parametrize("accept", ["application/json", "application/msgpack"])
@pytest.mark.parametrize("at", [0, 1], ids=["leader", "follower"])
async def test_job_that_finds_no_room_keeps_its_attempt(cluster, at, accept) -> None:
    node = cluster[at]
    async with serve(node, value=LARGE_VALUE) as served:
        taken = await node.call("POST", JOBS, status=200, json={"take": 1, "ttl_ms": 600_000})
        work = {"take": 10, "done": [{"lease": taken["lease"], "offsets": [0]}]}
        headers = {"Accept": accept}
        async with without_room(served):
            await node.refused("POST", JOBS, "throttled", json=work, headers=headers)
        await until(lambda: not served.responses.taken)
        taken = await node.call("POST", JOBS, status=200, json={"take": 10})
        found = [(job["record"]["offset"], job["attempt"]) for job in taken["jobs"]]
        assert (found, taken["offset"]) == ([(offset, 1) for offset in range(1, 11)], 1)


async def test_follower_repeats_the_return_of_jobs_until_it_connects(cluster, monkeypatch) -> None:
    leader, follower, _ = cluster
    send, failures = Forwarder._send, [NotConnected("timed out")] * 3

    async def send_to_busy_leader(self, request, outgoing, *arguments):
        if b'"returned"' in outgoing.body and failures:
            raise failures.pop()
        return await send(self, request, outgoing, *arguments)

    monkeypatch.setattr(Forwarder, "_send", send_to_busy_leader)
    async with serve(follower, value=LARGE_VALUE) as served, without_room(served):
        await follower.refused("POST", JOBS, "throttled", json={"take": 10, "ttl_ms": 600_000})
    (job,) = (await leader.call("POST", JOBS, status=200, json={"take": 1}))["jobs"]
    assert (job["record"]["offset"], job["attempt"], failures) == (0, 1, [])


@pytest.mark.parametrize("is_deposed", [False, True])
async def test_return_of_jobs_ends_at_the_timeout_or_with_the_leader(
    cluster, monkeypatch, is_deposed
) -> None:
    follower, send, returns = cluster[1], Forwarder._send, []

    async def send_to_lost_leader(self, request, outgoing, *arguments):
        if b'"returned"' in outgoing.body:
            monkeypatch.setattr(forward, "is_deposed", lambda *_: is_deposed)
            returns.append(outgoing)
            raise NotConnected("refused")
        return await send(self, request, outgoing, *arguments)

    monkeypatch.setattr(Forwarder, "_send", send_to_lost_leader)
    path = f"{JOBS}?timeout_ms={30_000 if is_deposed else 3_000}"
    async with (
        serve(follower, value=LARGE_VALUE) as served,
        without_room(served),
        asyncio.timeout(DEADLINE_S),
    ):
        await follower.refused("POST", path, "outcome_unknown", json={"take": 10})
    assert len(returns) == 1 or not is_deposed


async def test_job_keeps_its_attempt_if_its_worker_leaves_while_it_waits_to_be_read(
    node, monkeypatch
) -> None:
    async def wait_forever(*_) -> None:
        await asyncio.Event().wait()

    async with serve(node) as served:
        with monkeypatch.context() as patch:
            patch.setattr(node.replica.jobs, "records", records := AsyncMock(wraps=wait_forever))
            work = {"take": 10, "ttl_ms": 600_000, "wait_ms": 1}
            client = await served.send(http("POST", JOBS, work))
            await until(lambda: records.called)
            await client.leave("reset")
            await until(lambda: not node.context.in_flight)
        (job,) = (await node.call("POST", JOBS, status=200, json={"take": 1}))["jobs"]
        assert (job["record"]["offset"], job["attempt"]) == (0, 1)


async def test_request_with_a_revoked_token_is_cancelled_only_once(node, monkeypatch) -> None:
    context, may_end = node.context, asyncio.Event()

    async def poll() -> None:
        with context.track_long_poll(asyncio.Transport(), ANYBODY):
            try:
                await asyncio.Event().wait()
            finally:
                await may_end.wait()  # as for the return of its jobs

    polling = asyncio.create_task(poll())
    await until(lambda: context.polls)
    monkeypatch.setattr(context, "read_end_error", lambda _: Problem("unauthenticated", "revoked"))
    for _ in range(2):
        context.check_tokens()
        await asyncio.sleep(0)
    may_end.set()
    await asyncio.wait([polling])
    assert not polling.cancelled()
    assert polling.exception().code == "unauthenticated"


async def test_job_that_outgrows_its_room_as_json_keeps_its_attempt(node) -> None:
    async with AsyncClient(node.config.http_url, timeout=DEADLINE_S) as log:
        await log.produce("s", "\1" * 500_000, create=True)
    node.context.responses.take(taken := node.context.responses.bytes_max - 2 * MiB)
    await node.refused("POST", JOBS, "throttled", json={"take": 1})
    node.context.responses.give_back(taken)
    (job,) = (await node.call("POST", JOBS, status=200, json={"take": 1}))["jobs"]
    assert job["attempt"] == 1


async def test_follower_counts_a_forwarded_job_until_it_is_sent(cluster) -> None:
    leader, follower, _ = cluster
    async with serve(follower) as served:
        client = await served.stall(READS["jobs"])
        await until(
            lambda: served.responses.taken > 800 * KiB and not leader.context.responses.taken
        )
        await receive(client, 950 * KiB)
        await until(lambda: not served.responses.taken)
