"""Clients with `read_from`, and reads of another client's writes."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from time import monotonic

from cute_logger.client import AsyncClient
from cute_logger.client.internal import caller_of

from ..model import expect
from ..run import DEADLINE_S, Run, observer, operation

READS = 19
PROMPT_S = 0.2
"""Duration of a call below which it cannot have given up its wait for a lagging node."""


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
async def describe_own_write_at_another_node(run: Run) -> None:
    """Append without `read_from`, and change the node, as a load balancer would."""
    partition = await run.partition()
    contents = run.some(partition)[:3]
    records = [content.record() for content in contents]
    key = f"described-write-{len(run.steps)}-{partition.end}"
    async with AsyncClient(run.cluster.urls, timeout=DEADLINE_S / 2) as log:
        receipt = await log.produce(partition.name, records, idempotency_key=key)
        run.model.acknowledge(partition, contents, receipt)
        caller_of(log).switch_node()
        began = monotonic()
        info = await log.stream(partition.name)
        if monotonic() - began < PROMPT_S:
            expect("the end in the description", info.high_watermark, partition.end)
