"""Small calls that start together, and so share a batch or a request."""

from __future__ import annotations

import asyncio

from cute_logger.client import UnknownKey

from ..compare import View, reader
from ..model import expect, rows_of
from ..run import Run, operation
from .reads import rows


@operation(weight=2)
async def produce_together(run: Run) -> None:
    """Append concurrently, and cancel one of the calls before it is sent."""
    partition = await run.partition()
    await run.append(partition, run.some(partition))  # it deals with a recreated stream
    name = run.model.name_of(partition)
    contents = [run.contents.filler(run.random, partition, 40) for _ in range(12)]
    calls = [asyncio.create_task(run.log.produce(name, each.record())) for each in contents]
    await asyncio.sleep(0)
    cancelled = run.random.randrange(len(calls))
    calls.pop(cancelled).cancel()
    del contents[cancelled]
    appended = zip(contents, await asyncio.gather(*calls), strict=True)
    for content, receipt in sorted(appended, key=lambda each: each[1].first_offset):
        run.model.acknowledge(partition, [content], receipt)


@reader
async def reads_together(view: View) -> None:
    async def newest(name: str, key: bytes) -> list:
        try:
            return rows_of([await view.log.get(name, key)])
        except UnknownKey:
            return []

    keys = [key for key in view.run.contents.keys if key]
    for partition, kept in [*view.kept.items()][:3]:
        name, stored = partition.name, rows(kept)
        found = await asyncio.gather(*(newest(name, key) for key in keys))
        last = {row.key: [row] if row.value is not None else [] for row in stored}
        expect(f"{name}, newest of all keys at once", found, [last.get(key, []) for key in keys])
        starts = view.random.sample(range(len(stored)), min(8, len(stored)))
        reads = (view.log.read(name, stored[at].offset, limit=2) for at in starts)
        pages = [*map(rows_of, await asyncio.gather(*reads))]
        expect(f"{name}, small reads at once", pages, [stored[at : at + 2] for at in starts])
