"""Searches of a topic on nodes that return one partition after another."""

from __future__ import annotations

import dataclasses
import heapq
from collections import deque
from collections.abc import AsyncGenerator, Callable
from contextlib import AsyncExitStack, aclosing
from typing import TypeAlias

from ...common.partitions import is_partition
from ..aio.concurrency import for_each
from ..models.indexes import SearchPage
from ..record import Record

PagesOf: TypeAlias = Callable[..., AsyncGenerator[SearchPage]]
"""A search that still takes the argument `partition`."""


def is_unmerged(page: SearchPage) -> bool:
    """Return whether a page of a search by a topic's name is from only one of its partitions."""
    return bool(page.partitions) and is_partition(page.stream or "")


async def merged_pages(pages_of: PagesOf, *, is_reverse: bool) -> AsyncGenerator[SearchPage]:
    """Yield the pages of a search by commit; merge them by timestamp if the node does not merge."""
    async with aclosing(pages_of()) as pages:
        first = await anext(pages)
        if not is_unmerged(first):
            yield first
            async for page in pages:
                yield page
            return
    merged = merged_by_time(pages_of, len(first.partitions), is_reverse=is_reverse)
    async with aclosing(merged):
        async for page in merged:
            yield page


async def merged_by_time(
    pages_of: PagesOf, count: int, *, is_reverse: bool
) -> AsyncGenerator[SearchPage]:
    """Search each of a topic's `count` partitions, and merge their records by timestamp.

    The pages, of which there is at least one, have the other fields of the first partition's.
    """
    async with AsyncExitStack() as stack:
        partitions = [
            _Partition(await stack.enter_async_context(aclosing(pages_of(partition=number))))
            for number in range(count)
        ]
        await for_each(partitions, _Partition.fill)
        sign, model = -1 if is_reverse else 1, partitions[0].page
        heap = [(sign * each.time, at) for at, each in enumerate(partitions) if each.records]
        heapq.heapify(heap)
        merged: list[Record] = []
        while heap:
            _, number = heapq.heappop(heap)
            partition = partitions[number]
            merged.append(partition.records.popleft())
            if not partition.records and partition.page.cursor is not None:
                yield dataclasses.replace(model, records=merged)  # the caller may need no more
                merged = []
                await partition.fill()
            if partition.records:
                heapq.heappush(heap, (sign * partition.time, number))
        yield dataclasses.replace(model, records=merged)


class _Partition:
    """The records of one partition that are next in the merge."""

    page: SearchPage
    """The last page, without its records."""

    def __init__(self, pages: AsyncGenerator[SearchPage]) -> None:
        self.records: deque[Record] = deque()
        self._pages = pages

    @property
    def time(self) -> int:
        return self.records[0].timestamp or 0

    async def fill(self) -> None:
        """Fetch pages until one has records, or there are no more."""
        while not self.records and (page := await anext(self._pages, None)) is not None:
            self.records.extend(page.records)
            self.page = dataclasses.replace(page, records=[])
