"""The partitions of a stream, and the range of offsets to read in each."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from contextlib import aclosing
from math import inf
from typing import NamedTuple

from ...client.aio.concurrency import for_each
from ...client.async_client import AsyncClient
from ...common.partitions import is_partition
from .pages import Filters, OnNote

_LOOKUPS_MAX = 8
"""Number of partitions whose ranges are looked up at once. Each may read a page for that."""


class Range(NamedTuple):
    stream: str
    start: int | None
    stop: int | None


Ranges = Mapping[str | None, Range]
"""Ranges to read by the partition's label, which is None for a stream without partitions."""


async def partitions_of(client: AsyncClient, stream: str) -> list[tuple[str, str | None]]:
    """Return a (stream name, output label) pair for each partition of `stream`.

    The label is the partition's name, or None if `stream` means only one partition.
    """
    names = (await client.stream(stream)).partitions
    if is_partition(stream):
        return [(stream, None)]
    return [(name, name) for name in names] or [(stream, None)]


async def look_up_ranges(
    names: list[tuple[str, str | None]], range_of: Callable[[str], Awaitable[Range]]
) -> dict[str | None, Range]:
    """Return the range of each partition by its label; `names` is from `partitions_of`."""
    found: dict[str, Range] = {}

    async def look_up(name: str) -> None:
        found[name] = await range_of(name)

    await for_each([name for name, _ in names], look_up, _LOOKUPS_MAX)
    return {label: found[name] for name, label in names}


async def absolute_offset(client: AsyncClient, stream: str, offset: int | None) -> int | None:
    """Return `offset`; a negative one is counted from the current end of the stream."""
    if offset is None or offset >= 0:
        return offset
    page = await client.read_page(stream, offset, limit=1)
    return page.records[0].offset if page.records else page.high_watermark


async def resolve_offset(
    client: AsyncClient,
    stream: str,
    offset: int | None,
    filters: Filters,
    on_note: OnNote,
    pages_max: float = inf,
) -> int | None:
    """Return `offset`; with filters, a negative one is resolved by counting matching records."""
    if not filters or offset is None or offset >= 0:
        return offset
    left, oldest = -offset, None
    pages = client.read_pages(stream, order="desc", page_records=min(left, 10_000), **filters)
    async with aclosing(pages):
        async for page in pages:
            if records := page.records[:left]:
                left, oldest = left - len(records), records[-1].offset
            elif oldest is None:
                oldest = page.high_watermark
            if not left:
                break
            if (pages_max := pages_max - 1) <= 0 and page.next_offset > page.log_start_offset:
                sought = (
                    "key" if "key" in filters else "text" if "contains" in filters else "filter"
                )
                on_note(
                    f"{stream} was searched for the {sought} back to offset {page.next_offset};"
                    f" `--from {offset}` searches all of it"
                )
                break
    return oldest
