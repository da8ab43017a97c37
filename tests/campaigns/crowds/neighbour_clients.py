"""Ordinary clients with small needs. Each yields whenever it has made progress."""

from __future__ import annotations

import asyncio
import itertools
import json
from collections import Counter
from collections.abc import AsyncIterator, Callable
from contextlib import aclosing, closing
from dataclasses import dataclass, field
from typing import Any

from cute_logger import AsyncClient
from cute_logger.client.api.backups import BackupCalls
from cute_logger.common.units import KiB, MiB
from cute_logger.replication.model.raft_entries import RaftEntries
from support.write_routes import post

from .connection import Connection
from .mixed import RARE_EVERY, RARE_WORD, Mixed, key_of
from .nodes import DEADLINE_S, Nodes
from .protocols import Refused, body_of, fetch, get
from .records import WrongResult

LIVE = "live"
"""The stream of the small appends."""
DEAD_LETTERS = "letters"
_PAUSE_S = 0.1
_JOB_S = 0.002
_SEARCHED_RECORDS = 2_000
"""Records that a filter or the lookup of a key scans: about 1 MB."""
_SEGMENT_REQUESTS = 4


@dataclass
class Surroundings:
    """The nodes, streams and client that the neighbours of one run share."""

    nodes: Nodes
    port: int
    """The port of the node that has the load."""
    log: AsyncClient
    orders: Mixed
    """A stream of small batches."""
    large: Mixed
    group: str
    """A prefix for group names that no other run has."""
    lost_attempts: Counter[str] = field(default_factory=Counter)

    async def connect(self) -> closing[Connection]:
        return closing(await Connection.open(self.port, self.nodes.trust))


Neighbour = Callable[[Surroundings], AsyncIterator[None]]


async def _call(connection: Connection, request: bytes) -> Any:
    return json.loads(b"".join([piece async for piece in body_of(connection, request)]))


def _check(name: str, found: object, expected: object) -> None:
    if found != expected:
        raise WrongResult(f"{name}: expected {expected}, got {found}")


async def _repeat_read(around: Surroundings, path: str, offsets: range) -> AsyncIterator[None]:
    with await around.connect() as connection:
        while True:
            page = await _call(connection, get(path))
            _check(path, [record["offset"] for record in page["records"]], [*offsets])
            yield
            await asyncio.sleep(_PAUSE_S)


async def append(around: Surroundings) -> AsyncIterator[None]:
    while True:
        await around.log.produce(LIVE, "paid")
        yield
        await asyncio.sleep(_PAUSE_S)


def page(around: Surroundings) -> AsyncIterator[None]:
    path = f"/v1/streams/{around.orders.name}/records?offset=90&limit=100"
    return _repeat_read(around, path, range(90, 190))


async def filtered_read(around: Surroundings) -> AsyncIterator[None]:
    while True:
        found = []
        pages = around.log.read_pages(around.orders.name, 0, _SEARCHED_RECORDS, contains=RARE_WORD)
        async for each in pages:
            found += [record.offset for record in each.records]
            yield
        _check("filter", found, [*range(0, _SEARCHED_RECORDS, RARE_EVERY)])
        await asyncio.sleep(_PAUSE_S)


def pattern(around: Surroundings) -> AsyncIterator[None]:
    return _repeat_read(around, f"/v1/log?streams={around.orders.name}*&limit=40", range(40))


def large_page(around: Surroundings) -> AsyncIterator[None]:
    path = f"/v1/streams/{around.large.name}/records?offset=0&limit=2000&max_bytes={4 * MiB}"
    return _repeat_read(around, path, range(2_000))


async def key_lookup(around: Surroundings) -> AsyncIterator[None]:
    offset = around.orders.count - _SEARCHED_RECORDS
    while True:
        record = await around.log.get(around.orders.name, key_of(offset))
        _check("key", record and record.offset, offset)
        yield
        await asyncio.sleep(_PAUSE_S)


async def tail(around: Surroundings) -> AsyncIterator[None]:
    start = (await around.log.stream(LIVE)).high_watermark
    async with aclosing(around.log.tail(LIVE, start)) as records:
        async for _ in records:
            yield


async def commits(around: Surroundings) -> AsyncIterator[None]:
    group = f"{around.group}-consumer"
    async with around.log.consume(LIVE, group=group, start="latest") as consumer:
        async for _ in consumer:
            await consumer.transact([])
            yield


async def worker(around: Surroundings) -> AsyncIterator[None]:
    async with around.log.work(around.orders.name, group=f"{around.group}-workers") as jobs:
        async for job in jobs:
            async with job:
                around.lost_attempts["worker"] += job.attempt - 1
                await asyncio.sleep(_JOB_S)
            yield


async def http_worker(around: Surroundings) -> AsyncIterator[None]:
    """Work without `poll`, with short leases and one attempt, so nothing can save a lost job."""
    path = f"/v1/groups/{around.group}-http/streams/{around.orders.name}/jobs"
    work = {"take": 200, "ttl_ms": 10_000, "attempts": 1, "dead_letters": DEAD_LETTERS}
    with await around.connect() as connection:
        while True:
            taken = await _call(connection, post(path, json.dumps(work).encode()).data)
            if offsets := [job["record"]["offset"] for job in taken["jobs"]]:
                work["done"] = [{"lease": taken["lease"], "offsets": offsets}]
                yield
            await asyncio.sleep(4 * _PAUSE_S)


async def kafka_consumer(around: Surroundings) -> AsyncIterator[None]:
    with closing(await around.nodes.connect_to_leader()) as connection:
        for offset in itertools.cycle(range(0, around.orders.count, 100)):
            if await fetch(connection, around.orders.name, offset, 32 * KiB) < KiB:
                raise Refused(429)
            yield
            await asyncio.sleep(_PAUSE_S)


async def backup(around: Surroundings) -> AsyncIterator[None]:
    """Make the calls of `cute backup create`, for the beginning of one segment."""
    calls = BackupCalls(around.log)
    while True:
        async with calls.held_checkpoint():
            for position in range(0, _SEGMENT_REQUESTS * MiB, MiB):
                yield
                data = await calls.segment(around.orders.number, 0, 0, position, MiB)
                _check("the size of a backup's piece", len(data), MiB)
                await asyncio.sleep(5 * _PAUSE_S)
        yield


async def archive(around: Surroundings) -> AsyncIterator[None]:
    """Make the call of `cute backup follow`, always for the newest entries."""
    calls, first = BackupCalls(around.log), 1
    while True:
        found = RaftEntries.decode(await calls.log(first, timeout=DEADLINE_S))
        first = found.applied_index + 1
        yield
        await asyncio.sleep(5 * _PAUSE_S)


NEIGHBOURS: dict[str, Neighbour] = {
    "append": append,
    "page": page,
    "key": key_lookup,
    "filter": filtered_read,
    "pattern": pattern,
    "tail": tail,
    "commits": commits,
    "worker": worker,
    "http-worker": http_worker,
    "kafka": kafka_consumer,
    "backup": backup,
    "archive": archive,
    "large-page": large_page,
}
