"""No client stops another: waits end in their turn, and backups go on without room.

`make crowds BENCH=neighbours` tries every pair. These tests count turns, one cause at a time.
"""

from __future__ import annotations

import asyncio
import threading
from collections.abc import AsyncIterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager
from itertools import count
from typing import Any

import pytest

from cute_logger.client import AsyncClient, Record
from cute_logger.client.api.backups import BackupCalls
from cute_logger.common.units import KiB, MiB
from cute_logger.node.kafka.connection import KafkaConnection
from cute_logger.node.requests import backup_allowance
from cute_logger.node.requests.admission.time_slices import packed_cost_us
from cute_logger.node.requests.backup_allowance import ALLOWANCE_BYTES
from cute_logger.replication.api.batch_reads import SEARCH_JOBS_MAX
from cute_logger.replication.api.decoder import HEAVY, INLINE_WEIGHT
from cute_logger.replication.model.raft_entries import RaftEntries
from cute_logger.replication.streams.search.record_loader import RecordLoader
from support import kafka
from support.background import until_settled
from support.departing import DepartingClient
from support.room import no_room
from support.waiting import DEADLINE_S, until

from .test_client_memory import (
    COUNT,
    JOBS,
    PAGE_BYTES,
    READS,
    RECORDS,
    VALUE,
    serve,
    status_of,
    without_room,
)
from .test_departing_clients import http

pytestmark = pytest.mark.slow

HOLDERS = 12
ROUNDS_MAX = 3


@asynccontextmanager
async def busy_decoder(decoder: Any) -> AsyncIterator[list[int]]:
    """Keep the decoder backlogged, as Kafka's replays do. Yields the list of their jobs so far."""
    served = []

    async def replay(number: int) -> None:
        while True:
            await decoder.run(HEAVY, lambda: None)
            served.append(number)

    tasks = [asyncio.create_task(replay(number)) for number in range(HOLDERS)]
    await until(lambda: decoder.is_backlogged)
    try:
        yield served
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.wait(tasks)


@pytest.mark.parametrize(
    "sent",
    [
        http("POST", JOBS, {"take": 1}),
        http("GET", f"{RECORDS}?contains=a&limit=1"),
        http("GET", "/v1/streams/s/keys/1"),
        http("GET", "/v1/log?streams=s&limit=1"),
        http("GET", f"{RECORDS}?timestamp=1700000000000&limit=1"),
    ],
    ids=["job", "filter", "key", "pattern", "time"],
)
async def test_read_ends_while_others_keep_the_decoder_busy(node, sent) -> None:
    async with serve(node) as served, busy_decoder(node.replica.reads.decoder):
        assert await status_of(await served.send(sent)) == 200


async def test_large_batches_wait_for_one_round_of_the_decoder_at_most(node) -> None:
    reads = node.replica.reads

    async def decode() -> None:
        await reads.batches(reads.find("s"), 0, 1)
        await reads.decoder.run(HEAVY, lambda: None)

    # With a second thread, any number of jobs could overtake one whose thread is not scheduled.
    asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor(1))
    async with serve(node), busy_decoder(reads.decoder) as served, asyncio.timeout(DEADLINE_S):
        assert reads.cached(reads.find("s"), 0, 1), "jobs would also overtake a read of the file"
        before = len(served)
        await asyncio.gather(*(decode() for _ in range(4)))
        assert len(served) - before <= ROUNDS_MAX * HOLDERS


async def test_reader_keeps_its_allowance_for_as_long_as_it_queues_at_the_decoder(node) -> None:
    reads, holding, most = node.replica.reads, set(), 0

    async def decode(number: int) -> None:
        nonlocal most
        await reads.batches(reads.find("s"), 0, 1)
        holding.add(number)
        most = max(most, len(holding))
        for _ in range(5):
            await reads.decoder.run(INLINE_WEIGHT, lambda: None)  # it yields to the event loop
            await reads.decoder.run(HEAVY, lambda: None)
        holding.remove(number)

    async with serve(node), busy_decoder(reads.decoder), asyncio.timeout(DEADLINE_S):
        await asyncio.gather(*map(decode, range(20)))
    assert most == 4  # batches of 2 MB in 8 MiB
    assert not reads._queued_reads


async def test_page_of_stored_batches_counts_by_its_size_for_the_next_time_slice(node) -> None:
    async with serve(node) as served:
        await served.stall(READS["batches"])
        (request,) = [each.request for each in node.server._http._connections if each.request]
        lead_us = request.slot.share.until_us - node.context.time_slices._clock_us
        assert lead_us > packed_cost_us(PAGE_BYTES) // 2


async def test_file_read_waits_behind_only_a_few_searches(node, monkeypatch) -> None:
    searches, loads, may_load = 3 * SEARCH_JOBS_MAX, count(), threading.Event()
    from_file = RecordLoader._from_file

    def load_later(self, offset):
        assert may_load.wait(DEADLINE_S)
        next(loads)
        return from_file(self, offset)

    async with serve(node) as served, served.client() as log:
        await log.create_index("s", "key", "key")
        await until_settled(node.replica)
        monkeypatch.setattr(RecordLoader, "_from_file", load_later)
        reads, run_in_turn, queued = node.replica.reads, node.replica.reads.run_in_turn, []
        monkeypatch.setattr(
            reads, "run_in_turn", lambda job: queued.append(job) or run_in_turn(job)
        )
        search = http("GET", "/v1/streams/s/search?index=key&prefix=1&limit=2")
        try:
            clients = [await served.send(search) for _ in range(searches)]
            await until(lambda: len(queued) >= searches)
            read = asyncio.create_task(reads.read_with_repair(reads.find("s"), 0, loads.__next__))
            await asyncio.sleep(0)
        finally:
            may_load.set()
        assert await read <= SEARCH_JOBS_MAX
        assert {await status_of(client) for client in clients} == {200}


async def test_stalled_filtered_subscribers_leave_the_budget_of_scans(node, monkeypatch) -> None:
    async with serve(node) as served:
        monkeypatch.setattr(served.responses, "fits_behind", lambda *_: False)
        await served.stall(http("GET", f"{RECORDS}?contains=a", Accept="text/event-stream"))
        await until(lambda: served.responses.taken == served.responses.unsent_bytes > 100 * KiB)
        assert node.context.scans.taken == 0


async def test_kafka_producer_that_comes_back_lets_a_waiting_one_try_first(node, monkeypatch):
    retries = []
    monkeypatch.setattr(KafkaConnection, "_retry_reservation", lambda self: retries.append(self))
    bodies, topics = node.context.bodies, kafka.of("s", records=[kafka.batch(b"x" * 500_000)])
    produce = {"acks": -1, "timeout_ms": 60_000, "topics": topics}
    await node.create("s")
    async with kafka.kafka(node.config.http) as waiting, kafka.kafka(node.config.http) as fast:
        for end in waiting, fast:
            await end.answer(end.send("Produce", 7, **produce))
        bodies.take(size := bodies.bytes_max - 100 * KiB)
        first = waiting.send("Produce", 7, **produce)
        await until(lambda: retries)
        bodies.give_back(size)
        assert (await fast.answer(fast.send("ApiVersions", 0)))["error"] == 0  # it is smaller
        second = fast.send("Produce", 7, **produce)
        await until(lambda: len(retries) == 2 or node.replica.reads.stream("s").high_watermark > 2)
        monkeypatch.undo()
        offsets = []
        for connection, end, sent in zip(retries, (waiting, fast), (first, second), strict=True):
            connection._retry_reservation()
            offsets.append(kafka.one((await end.answer(sent))["topics"])["offset"])
    assert offsets == [2, 3]
    assert not node.server.broker.body_waiters.would_overtake("s", MiB)


# ---- backups


async def test_backup_and_archive_go_on_without_room(node) -> None:
    async with serve(node) as served, served.client() as log, without_room(served):
        calls = BackupCalls(log)
        large = await log.produce("s", [VALUE] * COUNT)  # one entry, twice the usual piece
        async with calls.held_checkpoint() as checkpoint:
            pieces = [calls.segment(1, 0, 0, at * 64 * KiB, MiB) for at in range(40)]
            assert {len(piece) for piece in await asyncio.gather(*pieces)} == {MiB}
        assert checkpoint
        found = RaftEntries.decode(await calls.log(large.index, timeout=DEADLINE_S))
        assert sum(len(payload) for _, payload in found.entries) > COUNT * len(VALUE)


@pytest.mark.parametrize("route", ["segment", "log"])
async def test_stalled_backups_hold_no_more_than_their_allowance(node, monkeypatch, route) -> None:
    monkeypatch.setattr(backup_allowance, "WAIT_S", 0)
    async with serve(node) as served, served.client() as log:
        await node.replica.backups.checkpoint(timeout_s=DEADLINE_S)  # it writes the segment
        large = await log.produce("s", [Record(VALUE)] * COUNT)
        sent = READS["backup"]
        if route == "log":
            sent = http("GET", f"/v1/backup/log?first={large.index}")
        with no_room(node) as excess:
            clients = []
            while not clients or await status_of(clients[-1]) == 200:
                assert served.responses.taken - excess <= ALLOWANCE_BYTES
                clients.append(await served.send(sent))
            assert served.responses.taken - excess > ALLOWANCE_BYTES // 2
            await clients[0].leave("reset")
            await until(lambda: node.context.in_flight == len(clients) - 2)
            assert await status_of(await served.send(sent)) == 200


async def test_checkpoint_behind_stalled_backups_continues_once_they_leave(node) -> None:
    async with serve(node) as served, without_room(served):
        async with node.context.backup_allowance.hold(ALLOWANCE_BYTES):
            response = await node.http.get(node.url("/v1/backup/checkpoint"))
            await until(served.responses._large_queue.locked)
        async with response, asyncio.timeout(DEADLINE_S):
            assert await response.read()


# ---- the kernel's share


@pytest.mark.interpreter
async def test_page_for_a_default_socket_on_loopback_counts_until_it_is_read(node) -> None:
    """Without TCP_NOTSENT_LOWAT the kernel takes all of it. Some Pythons lack that name."""
    async with AsyncClient(node.config.http_url, timeout=DEADLINE_S) as log:
        await log.produce("s", [VALUE] * COUNT, create=True)
    reader = DepartingClient()
    with reader.socket:
        await reader.connect(node.config.http)
        await reader.send(READS["batches"])
        assert await status_of(reader) == 200
        for _ in range(10):
            await node.read("s", limit=1)
        assert node.context.responses.unsent_bytes > PAGE_BYTES // 2
