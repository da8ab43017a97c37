"""The steps of a read that ends: its ranges, the way to read their pages, and their merge."""

from __future__ import annotations

from contextlib import aclosing
from functools import partial
from typing import NamedTuple

from ...client.async_client import AsyncClient
from ...client.read_budget import PAGE_RECORDS_MAX
from .merge import merge_by_time
from .merge_budget import MergeBudget
from .pages import Filters, Found, OnNote, ReadPages
from .position import Position
from .ranges import Range, Ranges, absolute_offset, look_up_ranges, resolve_offset
from .time_range import in_time_range


class ReadPlan(NamedTuple):
    """A read of a stream or topic. Offsets apply to each partition."""

    start: Position
    stop: Position
    filters: Filters
    count_max: int | None
    """Most records that the caller will take."""
    last: int | None
    """If given, only so many of the newest records are read."""
    is_reverse: bool
    on_note: OnNote

    async def ranges(self, client: AsyncClient, names: list[tuple[str, str | None]]) -> Ranges:
        """Return the offsets to read in the partitions `names`, which is from `partitions_of`.

        A bound that is given as a time is left as None.
        """

        async def range_of(name: str) -> Range:
            first = await resolve_offset(
                client, name, self.start.offset, self.filters, self.on_note
            )
            end = await resolve_offset(client, name, self.stop.offset, self.filters, self.on_note)
            end = await absolute_offset(client, name, end)
            if len(names) > 1 and (self.is_reverse or self.last is not None):
                # A merge may read a range again, when its end has moved.
                first = await absolute_offset(client, name, first)
            return Range(name, first, end)

        return await look_up_ranges(names, range_of)

    def page_reader(
        self, client: AsyncClient, *, append_time: bool, has_history: bool
    ) -> ReadPages:
        """Return the function that reads a range's pages, selected by the filters and times."""
        read: ReadPages = partial(client.read_pages, append_time=append_time, **self.filters)
        is_unbounded = {self.stop.timestamp, self.count_max, self.last} == {None}
        is_bulk = is_unbounded and not (self.is_reverse or self.filters or has_history)
        return in_time_range(client, read, self.start, self.stop, self.on_note, is_bulk=is_bulk)

    async def records(self, read: ReadPages, ranges: Ranges) -> Found:
        """Return a generator of the records in `ranges`; `read` is from `page_reader`."""
        since = self.start.timestamp
        if self.last is not None:
            newest = await newest_ranges(read, ranges, since, self.last, self.on_note)
            return find_records(read, newest, None, self.count_max, self.on_note)
        return find_records(
            read, ranges, since, self.count_max, self.on_note, is_reverse=self.is_reverse
        )


def find_records(
    read: ReadPages,
    ranges: Ranges,
    timestamp: int | None,
    count_max: int | None,
    on_note: OnNote,
    *,
    is_reverse: bool = False,
) -> Found:
    """Return the records in `ranges`, merged by time if there are several partitions."""
    size = min(PAGE_RECORDS_MAX, count_max or PAGE_RECORDS_MAX)
    order = "desc" if is_reverse else "asc"
    read_partition = read if None in ranges else MergeBudget(read, count_max).pages
    partitions = {
        label: read_partition(*each, timestamp=timestamp, page_records=size, order=order)
        for label, each in ranges.items()
    }
    return merge_by_time(partitions, on_note, is_reverse=is_reverse)


async def newest_ranges(
    read: ReadPages, ranges: Ranges, timestamp: int | None, count: int, on_note: OnNote
) -> Ranges:
    """Return, per partition, the offset range that holds its part of the `count` newest records."""
    newest: dict[str | None, Range] = {}
    found = find_records(read, ranges, timestamp, count, on_note, is_reverse=True)
    async with aclosing(found):
        while count > 0 and (part := await anext(found, None)):
            label, records = part[0], part[1][:count]
            if not records:
                continue  # a page may have none that match
            first, last = records[-1].offset or 0, records[0].offset or 0
            _, _, stop = newest.get(label, (None, None, last + 1))
            newest[label] = Range(ranges[label].stream, first, stop)
            count -= len(records)
    return newest
