"""Readers that stall until a node has no room for large responses."""

from __future__ import annotations

import asyncio
from contextlib import ExitStack, aclosing

from cute_logger import AsyncClient
from cute_logger.testing.cluster import HOST
from support.departing import DepartingClient

from ..model import Difference, Partition, expect, rows_of
from ..run import DEADLINE_S, Run, operation
from .reads import rows
from .streams import delete

RECORDS = 40
VALUE_BYTES = 100_000
READERS_MAX = 300
"""More readers than the largest default room holds, although the kernel takes most of a page."""


@operation(weight=0.2)
async def stall_readers(run: Run) -> None:
    """Check that appends and small reads pass, and that a waiting tail then gets each record."""
    await run.create(f"stalled-{len(run.steps)}", {})
    partition = run.model.partitions[-1]
    large = [run.contents.filler(run.random, partition, VALUE_BYTES) for _ in range(RECORDS)]
    await run.append(partition, large)
    node = run.node()
    run.note(node)
    async with (
        AsyncClient(run.cluster.url(node), timeout=DEADLINE_S / 2) as log,
        aclosing(log.tail(partition.name, 0, after=await run.applied_index())) as tail,
        asyncio.TaskGroup() as tasks,
    ):
        with ExitStack() as stalled:
            await _fill_room(run, node, partition, stalled)
            first = tasks.create_task(anext(tail))
            small = [run.contents.filler(run.random, partition, 100)]
            receipt = await log.produce(partition.name, [each.record() for each in small])
            run.model.acknowledge(partition, small, receipt)
            found = await log.read(partition.name, RECORDS, consistency="linearizable")
            expect("a small read", rows_of(found), rows(partition.entries, RECORDS))
        found = [await first, *[await anext(tail) for _ in range(RECORDS)]]
        expect("the records of the tail", rows_of(found), rows(partition.entries))
    await delete(run, partition.topic)


async def _fill_room(run: Run, node: str, partition: Partition, stalled: ExitStack) -> None:
    """Add readers that do not read their pages, until one is refused."""
    target = f"/v1/streams/{partition.name}/records?max_bytes={4 << 20}&consistency=linearizable"
    for _ in range(READERS_MAX):
        reader = DepartingClient()
        stalled.enter_context(reader.socket)
        await reader.connect((HOST, run.cluster.http[node]))
        await reader.send(f"GET {target} HTTP/1.1\r\nHost: {HOST}\r\n\r\n".encode())
        if (await reader.receive()).startswith(b"HTTP/1.1 429"):
            return
    raise Difference(f"expected {node} to refuse one of {READERS_MAX} stalled readers")
