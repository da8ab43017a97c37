"""Clients with `read_from`, and default reads of another client's writes."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from cute_logger.client import AsyncClient
from cute_logger.client.internal import caller_of

from ..model import expect
from ..run import DEADLINE_S, Run, observer, operation

READS = 19


@observer
@asynccontextmanager
async def routed_clients(run: Run) -> AsyncIterator[None]:
    """Keep a client for each value of `read_from` through all of a cluster's faults."""
    urls, timeout = run.cluster.urls, DEADLINE_S / 2
    async with (
        AsyncClient(urls, timeout=timeout, read_from="followers") as at_followers,
        AsyncClient(urls, timeout=timeout, read_from="leader") as at_leader,
    ):
        run.notes["routed clients"] = [at_followers, at_leader]
        yield


@operation(weight=3, is_retried=True)
async def read_own_writes(run: Run) -> None:
    """Append, and see that at once: by the session in one client, and by the index in another."""
    partition = await run.partition()
    writer, other = run.random.sample(run.notes["routed clients"], 2)
    contents = run.some(partition)[:3]
    records = [content.record() for content in contents]
    key = f"own-write-{len(run.steps)}-{partition.end}"
    receipt = await writer.produce(partition.name, records, idempotency_key=key)
    run.model.acknowledge(partition, contents, receipt)
    async for page in other.read_pages(partition.name, -1, after=receipt.index):
        expect("the end for another client", page.high_watermark, partition.end)
    for _ in range(READS):
        page = await writer.read_page(partition.name, -1, limit=1)
        expect("the end for the writer", page.high_watermark, partition.end)
    info = await run.log.stream(partition.name, after=receipt.index)
    expect("the end in the description", info.high_watermark, partition.end)


@operation(is_retried=True)
async def read_write_of_another_client(run: Run) -> None:
    """Append, and see that by default in a new client, which changes its node before each read."""
    partition = await run.partition()
    contents = run.some(partition)[:3]
    records = [content.record() for content in contents]
    key = f"other-write-{len(run.steps)}-{partition.end}"
    async with AsyncClient(run.cluster.urls, timeout=DEADLINE_S / 2) as reader:
        receipt = await run.log.produce(partition.name, records, idempotency_key=key)
        run.model.acknowledge(partition, contents, receipt)
        info = await reader.stream(partition.name)
        expect("the end in the description", info.high_watermark, partition.end)
        caller_of(reader).switch_node()
        page = await reader.read_page(partition.name, -1, limit=1)
        expect("the end in a page", page.high_watermark, partition.end)
