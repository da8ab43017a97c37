"""Reading many streams in global order compared with one stream; delivery of server-sent events."""

from __future__ import annotations

import asyncio
import random
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack
from functools import partial
from typing import Any

import aiohttp

from benchmarks.tools.calls import timed
from benchmarks.tools.processes import cpu_s
from benchmarks.tools.systems import cute_cluster
from benchmarks.tools.trial import Trial
from cute_logger.client import AsyncClient, TxAppend

BATCH_RECORDS = 100
VALUE = b"x" * 100


async def order(
    trial: Trial,
    records: int = 2_000_000,
    streams: int = 50,
    rounds: int = 3,
    places: int = 100,
    readers: int = 200,
) -> None:
    """Compare reading records from many streams in global order with reading them from one stream.

    Records have 100 bytes, in batches of 100, and are read from a follower. The benchmark also
    measures the first page at `places` random Raft indexes, and the cost of delivering single
    records to `readers` subscribers as server-sent events.
    """
    async with cute_cluster(trial.folder) as cluster, AsyncClient(cluster.servers) as log:
        first, last = await _fill(log, records, streams)
        follower = await cluster.follower()
        url, pid = follower.place.http, follower.process.pid
        async with AsyncClient([url]) as reader:
            await reader.read_log_page("one", last)
            ways = {
                "one stream by read_pages": partial(reader.read_pages, "one"),
                "one stream by read_log_pages": partial(reader.read_log_pages, "one"),
                f"{streams} streams in one order": partial(reader.read_log_pages, "many-*"),
            }
            for _ in range(rounds):
                for name, pages in ways.items():
                    trial.note(name, await _read_all(pages(), records, pid))
            trial.compare(f"{streams} streams in one order", "one stream by read_log_pages")
            unvisited = random.sample(range(first, last), places + places // 10)
            count, before = len(unvisited), cpu_s(pid)
            begin = await timed(lambda: reader.read_log_page("many-*", unvisited.pop()), places)
            begin["node's processor, ms"] = 1000 * (cpu_s(pid) - before) / count
            trial.note("first page at a place nobody had", begin)
        append = partial(log.produce, "one", VALUE)
        for path in (f"streams/one/records?offset={records}", f"log?streams=one&after={last}"):
            cost_us = await _deliver(f"{url}/v1/{path}", readers, append, pid)
            trial.note(f"an event of /v1/{path.partition('?')[0]}, µs of the node", cost_us)


async def _fill(log: AsyncClient, records: int, streams: int) -> tuple[int, int]:
    """Append the records to the stream `one`, and also spread over the streams `many-N`.

    Return the Raft indexes before and after.
    """
    names = [f"many-{number}" for number in range(streams)]
    for name in (*names, "one"):
        await log.create_stream(name)
    first, left = log.session_token, iter(range(records // BATCH_RECORDS))
    batch: list[Any] = [VALUE] * BATCH_RECORDS

    async def write() -> None:
        for _ in left:
            await log.transact([TxAppend(random.choice(names), batch), TxAppend("one", batch)])

    await asyncio.gather(*(write() for _ in range(8)))
    return first, log.session_token


async def _read_all(pages: AsyncIterator[Any], records: int, pid: int) -> dict[str, float]:
    began, node_s, own_s = time.monotonic(), cpu_s(pid), time.process_time()
    count = sum([len(page.records) async for page in pages])
    assert count == records
    return {
        "records/s": count / (time.monotonic() - began),
        "node, µs a record": 1e6 * (cpu_s(pid) - node_s) / count,
        "client, µs a record": 1e6 * (time.process_time() - own_s) / count,
    }


async def _deliver(url: str, readers: int, append: Callable[[], Awaitable[Any]], pid: int) -> float:
    """Send 50 records to `readers` subscribers; return the node's CPU µs per delivered event."""
    async with AsyncExitStack() as stack:
        connector, accept = aiohttp.TCPConnector(limit=0), {"Accept": "text/event-stream"}
        session = await stack.enter_async_context(aiohttp.ClientSession(connector=connector))
        answers = [
            await stack.enter_async_context(session.get(url, headers=accept))
            for _ in range(readers)
        ]

        async def deliver(count: int) -> None:
            for _ in range(count):
                wanted = b'"offset":%d,' % (await append()).first_offset
                for answer in answers:
                    await answer.content.readuntil(wanted)

        await deliver(2)
        before = cpu_s(pid)
        await deliver(50)
        return 1e6 * (cpu_s(pid) - before) / (50 * readers)
