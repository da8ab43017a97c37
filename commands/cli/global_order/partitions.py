"""The records of a stream's partitions, merged by their times."""

from __future__ import annotations

import sys
from collections.abc import AsyncGenerator, Mapping

from cute_logger.client import Page, Record, SearchPage
from cute_logger.client.errors import BeyondHighWatermark
from cute_logger.client.iterators import each_record


async def merge_by_time(
    partitions: Mapping[str | None, AsyncGenerator[Page | SearchPage, None]], *, is_reverse: bool
) -> AsyncGenerator[tuple[str | None, list[Record]], None]:
    """Yield records with their partition's label, merged by timestamp if there are several
    partitions.

    Partitions that end before the start of the requested range are skipped.
    """
    if None in partitions:
        async for page in partitions[None]:
            yield None, page.records
        return
    sources = {name: each_record(pages) for name, pages in partitions.items()}
    newest: dict[str | None, Record] = {}
    shorter: dict[str | None, BeyondHighWatermark] = {}
    for name, each in sources.items():
        try:
            if record := await anext(each, None):
                newest[name] = record
        except BeyondHighWatermark as refusal:
            shorter[name] = refusal
    if shorter and len(shorter) == len(sources):
        raise next(iter(shorter.values()))
    for name, why in shorter.items():
        print(f"skipping {name}: {why}", file=sys.stderr)
    choose = max if is_reverse else min
    while newest:
        name = choose(newest, key=lambda name: newest[name].timestamp or 0)
        yield name, [newest[name]]
        if record := await anext(sources[name], None):
            newest[name] = record
        else:
            del newest[name]
