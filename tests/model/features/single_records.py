"""Appends of one record at a time, which readers get in runs, and long polls that share pages."""

from __future__ import annotations

import asyncio

from ..compare import View, reader
from ..model import Row, expect
from ..run import Run, operation
from .reads import row_from, rows


@operation(weight=2, is_retried=True)
async def produce_one_by_one(run: Run) -> None:
    partition = await run.partition()
    for _ in range(run.random.randint(5, 12)):
        await run.append(partition, [run.contents.filler(run.random, partition, 40)])


@reader
async def identical_polls(view: View) -> None:
    async def poll(name: str, offset: int) -> list[Row]:
        url, query = f"{view.url}/v1/streams/{name}/records", {"limit": 1, "wait_ms": 1_000}
        async with view.run.http.get(url, params=query | {"offset": offset}) as response:
            expect(f"status of a poll of {name}", response.status, 200)
            return [*map(row_from, (await response.json())["records"])]

    for partition, kept in [*view.kept.items()][:2]:
        for last in rows(kept)[-1:]:
            pages = await asyncio.gather(*(poll(partition.name, last.offset) for _ in range(3)))
            expect(f"identical polls of {partition.name}", pages, [[last]] * 3)
