"""The records of a stream's partitions, merged by their times."""

from __future__ import annotations

from collections import deque
from collections.abc import AsyncGenerator, Mapping
from heapq import heapify, heappop, heappush
from math import inf
from typing import NamedTuple, TypeAlias

from cute_logger.client.errors import BeyondHighWatermark
from cute_logger.client.models.indexes import SearchPage
from cute_logger.client.models.streams import Page
from cute_logger.client.record import Record

from .pages import Found, OnNote


class Deferred(NamedTuple):
    """The notice that a partition's next record is not fetched until its time has come."""

    timestamp: int


PartitionPages: TypeAlias = AsyncGenerator[Page | SearchPage | Deferred]


class _Partition:
    """The records of one partition that are next in the merge."""

    def __init__(self, label: str | None, pages: PartitionPages, *, is_reverse: bool) -> None:
        self.label = label
        self._pages = pages
        self._sign = -1 if is_reverse else 1
        self._records = deque[Record]()

    async def next_time(self) -> int | None:
        """Return the next record's timestamp, negated in a reverse merge; None at the end."""
        while not self._records:
            page = await anext(self._pages, None)
            if page is None:
                return None
            if isinstance(page, Deferred):
                return self._sign * page.timestamp
            self._records.extend(page.records)
            page.records.clear()  # the generators refer to the page until they have the next one
        return self._sign * (self._records[0].timestamp or 0)

    def take_until(self, last_time: float) -> list[Record]:
        """Remove and return the next records up to a time, which is as in `next_time`."""
        records, taken = self._records, []
        while records and self._sign * (records[0].timestamp or 0) <= last_time:
            taken.append(records.popleft())
        return taken


async def merge_by_time(
    partitions: Mapping[str | None, PartitionPages], on_note: OnNote, *, is_reverse: bool
) -> Found:
    """Yield records with their partition's label, merged by timestamp if there are several
    partitions. Of equal times, those of the earlier partition come first.

    Partitions that end before the start of the requested range are skipped, with a note.
    """
    if None in partitions:
        async for page in partitions[None]:
            if not isinstance(page, Deferred):
                yield None, page.records
        return
    sources = [_Partition(*each, is_reverse=is_reverse) for each in partitions.items()]
    heap = await _first_times(sources, on_note)
    while heap:
        _, number = heappop(heap)
        source = sources[number]
        last_time = inf
        if heap:
            rival_time, rival_number = heap[0]
            last_time = rival_time if number < rival_number else rival_time - 1
        if records := source.take_until(last_time):
            yield source.label, records
        if (time := await source.next_time()) is not None:
            heappush(heap, (time, number))


async def _first_times(sources: list[_Partition], on_note: OnNote) -> list[tuple[int, int]]:
    """Return a heap with the next time and the number of each partition that has records."""
    heap = []
    shorter: dict[str | None, BeyondHighWatermark] = {}
    for number, source in enumerate(sources):
        try:
            if (time := await source.next_time()) is not None:
                heap.append((time, number))
        except BeyondHighWatermark as refusal:
            shorter[source.label] = refusal
    if shorter and len(shorter) == len(sources):
        raise next(iter(shorter.values()))
    for name, why in shorter.items():
        on_note(f"skipping {name}: {why}")
    heapify(heap)
    return heap
