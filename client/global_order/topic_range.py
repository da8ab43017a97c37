"""A range of a topic, as a range of the global order.

Nodes count in Raft entries, but a range can begin and end inside one. The reader therefore asks for
whole entries, and leaves out the records beyond its ends.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, Awaitable, Callable, Iterable
from contextlib import aclosing
from dataclasses import replace
from itertools import takewhile
from math import inf
from typing import Any, Final, TypeAlias

from ...common.partitions import is_partition, stored_name
from ..api.read_options import ReadOptions, to_epoch_ms
from ..api.tombstone_watch import TombstoneWatch
from ..models.cursors import Cursor, Kind
from ..models.log import LogPage, position_after, stream_number
from ..models.streams import Page
from ..record import Record
from ..record_memory import emptied_on_failure
from .calls import PAGE_RECORDS, TIMED_PAGE_RECORDS
from .options import LogOptions, time_text
from .places import Place
from .topic_pages import TopicPages

NO_OFFSET: Final = -1
"""The offsets in a page of a whole topic."""
_BEGINNING: Final = 1
"""A Raft index before all records. Nodes report gaps after it, which they do not after 0."""

Bound: TypeAlias = int | Cursor | Place | None
"""An end of a range: 0 for the topic's beginning, a negative count from its end, or a position.

Only a start can be a `Cursor`.
"""
_Precedes: TypeAlias = Callable[[Record], bool]
"""A position, as a function that returns whether a record comes before it."""


class TopicRange:
    """One reader's range. Call `seek` once, then `read` with `options`, and pass the result to
    `pages_of`.
    """

    def __init__(
        self,
        topic: TopicPages,
        asked: ReadOptions,
        has_lost: Callable[[Cursor], Awaitable[bool]],
        watch: TombstoneWatch,
    ) -> None:
        """`asked` has no offsets. `has_lost` returns whether the first partition lacks something
        from a cursor's offset on.
        """
        self._topic = topic
        self._asked = asked
        self._has_lost = has_lost
        self._watch = watch
        options = _log_options(topic.topic, asked)
        self.options = replace(options, needs_tombstones=watch.needs_tombstones)
        """The options of the first page."""
        self._before_start: _Precedes | None = None
        self._before_stop: _Precedes | None = None
        self._has_position = False
        """True if the range starts at a `Bound`, rather than at a time or the oldest record."""
        self._offset_cursor: Cursor | None = None
        """The start, if that was taken before the topic had partitions, until the first page."""
        self._first_entry: int | None = None
        """Raft index of the entry in which a start in time is still to be found."""
        self._whole: LogPage | None = None
        """The whole range, if the search for its start has read it."""
        self._began: int | None = 0
        """Least `began` of the cursors; None until the first page of a read from the beginning."""

    # --- the ends

    async def seek(self, start: Bound, stop: Bound) -> None:
        """Find the ends of the range `[start, stop)`."""
        for bound in start, stop:
            if isinstance(bound, Place):
                self._topic.topic_id = bound.topic_id
            elif isinstance(bound, Cursor):
                self._topic.topic_id = bound.stream_id
        if start is not None:
            self.options = replace(self.options, timestamp=None)
            self._has_position = True
            await self._seek_start(start, ends_with_topic=stop is None)
        elif self._asked.timestamp is not None and self._is_filtered:
            await self._seek_time()
        if isinstance(stop, Place):
            self._before_stop = _within_entry(stop.index, stop.offsets, inf)
            self.options = replace(self.options, until=stop.index)
        elif stop == 0:
            self.options = replace(self.options, until=0)
        elif isinstance(stop, int):
            index, self._before_stop, _ = await self._count_back(-stop)
            self.options = replace(self.options, until=index)

    async def _seek_start(self, start: int | Cursor | Place, *, ends_with_topic: bool) -> None:
        if isinstance(start, Place):
            self._before_start = _within_entry(start.index, start.offsets, inf)
            after = start.index - bool(start.offsets)
            self.options = replace(self.options, after=after, began=start.began)
        elif isinstance(start, Cursor):
            after = start.index
            if start.kind != "topic":
                self._before_start, self._offset_cursor = _below_offset(start.offset), start
                after = await self._last_entry_before(self._before_start, start)
            self.options = replace(
                self.options,
                after=max(after, _BEGINNING),
                began=max(start.began, _BEGINNING),
                within=start.within or None,
                cluster=start.cluster,
            )
        elif start == 0:
            self.options = replace(self.options, after=_BEGINNING, began=_BEGINNING)
            self._began = None
        else:
            await self._seek_last(-start, ends_with_topic=ends_with_topic)

    async def _seek_last(self, count: int, *, ends_with_topic: bool) -> None:
        index, self._before_start, newest = await self._count_back(count)
        options = replace(self.options, after=index - 1, began=newest.index, cluster=newest.cluster)
        if ends_with_topic and options.until is None and not options.wait_ms:
            options = replace(options, until=newest.until)
            is_plain = options.order == "asc" and not self._is_filtered and count <= options.limit
            if is_plain and newest.records:
                self._whole = _ascending(newest, after=index - 1)
        self.options = options

    async def _count_back(self, count: int) -> tuple[int, _Precedes, LogPage]:
        """Find the first of the topic's last `count` records.

        Return the Raft index of its entry, its position, and the newest page, which is left empty
        unless it has all those records.
        """
        limit = min(count, PAGE_RECORDS)
        probe = self._probe(order="desc", limit=limit, max_bytes=self._asked.max_bytes)
        newest, index, offsets = None, 0, dict[str, int]()
        async with aclosing(self._topic.read(probe)) as pages:
            async for page in pages:
                if newest is None:
                    newest, index = page, page.until + 1
                for record in page.records[:count]:
                    if record.index != index:
                        index, offsets = record.index, {}
                    offsets[stored_name(record.stream)] = record.offset
                count -= len(page.records)
                if count <= 0 or not page.more:
                    break
                page.records.clear()
        assert newest is not None
        return index, _within_entry(index, offsets, inf), newest

    async def _last_entry_before(self, precedes: _Precedes, cursor: Cursor) -> int:
        """Return the Raft index of the last entry whose records all precede the cursor's offset.

        This is a bisection, which a reader that had caught up ends with its first request.
        """
        found, low, high = _BEGINNING, _BEGINNING, cursor.index
        until = high
        while low < high:
            probe = self._probe(order="desc", after=low, until=until, min_index=cursor.index)
            records = await self._first_records(probe)
            if not records:
                low = until
            elif precedes(records[0]):
                found, low = records[0].index, until
                if records[0].offset == cursor.offset - 1:
                    break
            else:
                high = records[0].index - 1
            until = (low + high + 1) // 2
        return found

    async def _seek_time(self) -> None:
        """Find a start in time within its entry, since a filter may hide the record at it."""
        if records := await self._first_records(self._probe(timestamp=self._asked.timestamp)):
            self._start_at_time(records[0].index, records)

    def _start_at_time(self, index: int, records: Iterable[Record]) -> None:
        """Start at the first of the ascending `records` that has the range's time or a later."""
        since = to_epoch_ms("timestamp", self._asked.timestamp) or 0
        older = takewhile(lambda each: each.index == index and each.timestamp < since, records)
        offsets = {stored_name(each.stream): each.offset + 1 for each in older}
        self._before_start, self._first_entry = _within_entry(index, offsets, 0), None

    async def _first_records(self, probe: LogOptions) -> list[Record]:
        async with aclosing(self._topic.read(probe)) as pages:
            async for page in pages:
                if page.records or not page.more:
                    return page.records
        return []

    def _probe(self, **changes: Any) -> LogOptions:
        """Return the options of an unfiltered read of one entry, as fresh as the range's."""
        own = self.options
        probe = LogOptions(
            own.streams,
            limit=1,
            consistency=own.consistency,
            max_lag_ms=own.max_lag_ms,
            min_index=own.min_index,
            splits_entries=True,
            append_time=own.append_time,
        )
        return replace(probe, **changes)

    @property
    def _is_filtered(self) -> bool:
        return self._asked.is_filtered or self._asked.until_ms is not None

    # --- the pages

    async def read(self, options: LogOptions) -> AsyncGenerator[LogPage]:
        """Yield consecutive pages with only the range's records and gaps."""
        if self._whole is not None:
            page, self._whole = self._whole, None
            yield self._cut(page)
            return
        finds_time = options.timestamp is not None and self._asked.timestamp is not None
        finds_time &= not self._is_filtered
        after, within = options.after, options.within
        async with aclosing(self._topic.read(options)) as pages:
            async for page in pages:
                if finds_time and page.after < page.until:
                    self._first_entry = page.after + 1
                finds_time = False
                with emptied_on_failure(page.records):
                    page = self._cut(await self._with_own_gaps(page))
                if options.order == "asc":
                    page = self._with_exact_end(page, after, within)
                after, within = page.next, page.within
                yield page
                del page  # a wait may follow, or a failure whose traceback would keep it

    async def _with_own_gaps(self, page: LogPage) -> LogPage:
        """Return the page without the removals that do not concern the reader."""
        first = stream_number(self._topic.topic_id)
        # Nodes also list those of earlier streams with the name. History's have a `_detail`.
        gaps = [gap for gap in page.gaps if gap._detail or stream_number(gap.stream_id) >= first]
        cursor = self._offset_cursor
        if gaps and cursor is not None and not await self._has_lost(cursor):
            gaps = [gap for gap in gaps if gap._detail or stream_number(gap.stream_id) != first]
        if not self._watch.is_strict:
            began = page.index if self._began is None else self._began
            if any(gap.why == "compacted" and gap.at > began for gap in gaps):
                self._watch.mark()
            gaps = [gap for gap in gaps if gap.why != "compacted"]
        if not gaps:
            self._offset_cursor = None
        if self._has_position:
            return replace(page, gaps=gaps, trimmed={}, emptied=[], _earlier_gaps=[])
        return replace(page, gaps=gaps)

    def _cut(self, page: LogPage) -> LogPage:
        records, is_down = page.records, self.options.order == "desc"
        if records and (oldest := records[-1 if is_down else 0]).index == self._first_entry:
            self._start_at_time(oldest.index, reversed(records) if is_down else records)
        if not records or (self._has(records[0]) and self._has(records[-1])):
            return page
        kept = [at for at, record in enumerate(records) if self._has(record)]
        return replace(
            page, records=[records[at] for at in kept], _batches=[page._batches[at] for at in kept]
        )

    def _has(self, record: Record) -> bool:
        if self._before_start is not None and self._before_start(record):
            return False
        return self._before_stop is None or self._before_stop(record)

    def _with_exact_end(self, page: LogPage, after: int, within: str | None) -> LogPage:
        """Return an ascending page that began at `after` and `within`, with the position at which
        a later read continues.
        """
        if isinstance(self.options.until, str) and not page.more:
            # The last entry may go on with records from beyond the end in time.
            page = replace(page, next=max(page.after, page.until - 1), within=None)
            if page.records and page.records[-1].index == page.until:
                position = position_after(page.records[-1], page._batches[-1])
                return replace(page, within=".".join(map(str, position)))
        if within and page.within is None and page.next <= after:
            return replace(page, within=within)
        return page

    async def pages_of(
        self, pages: AsyncGenerator[LogPage], *, skips_empty: bool = False
    ) -> AsyncGenerator[Page]:
        """Yield the pages that a reader has got from `read`, as pages of the topic."""
        async with aclosing(pages):
            async for page in pages:
                # An empty piece of a large entry may end before the range's start.
                if page.records or not (skips_empty or (page.within and page.more)):
                    yield self._page_of(page)
                del page

    def _page_of(self, page: LogPage) -> Page:
        topic_id = self._topic.topic_id
        assert topic_id is not None
        self._began = page.index if self._began is None else self._began
        began = max(page.began, self._began)
        kind: Kind = "topic" if self.options.order == "asc" else "descending"
        return Page(
            self._topic.topic,
            page.records,
            NO_OFFSET,
            NO_OFFSET,
            NO_OFFSET,
            page.index,
            page._term,
            page.lag_ms,
            stream_id=topic_id,
            _cursor=Cursor(kind, topic_id, page.next, page._term, 0, began, page.within or ""),
        )


def _log_options(topic: str, options: ReadOptions) -> LogOptions:
    """Return the read of the global order for `options`, which have no offsets."""
    ends = [end for end in (options.to_time, options.until_ms) if end is not None]
    since = max(to_epoch_ms("timestamp", options.timestamp) or 0, options.from_time or 0)
    until = None
    if options.until_ms is not None and options.order == "asc" and not options.wait_ms:
        until = time_text(options.until_ms)  # which keeps the last cursor at that time
    return LogOptions(
        topic,
        until=until,
        limit=max(options.limit, TIMED_PAGE_RECORDS if ends or options.from_time else 1),
        max_bytes=options.max_bytes,
        timestamp=since or None,
        key=options.key,
        order=options.order,
        wait_ms=options.wait_ms,
        consistency=options.consistency,
        max_lag_ms=options.max_lag_ms,
        wanted=options.wanted,
        times=(options.from_time or None, min(ends, default=None)),
        min_index=max(options.min_index, options.after or 0),
        is_endless=options.is_subscription,
        splits_entries=True,
        append_time=options.append_time,
    )


def _within_entry(index: int, offsets: dict[str, int], default: float) -> _Precedes:
    """Return the position in entry `index` at these offsets, by the partitions' stored names."""

    def precedes(record: Record) -> bool:
        if record.index != index:
            return record.index < index
        return record.offset < offsets.get(stored_name(record.stream), default)

    return precedes


def _below_offset(offset: int) -> _Precedes:
    """Return the position at an offset that a stream had reached before it got partitions."""
    return lambda record: record.offset < offset and not is_partition(stored_name(record.stream))


def _ascending(page: LogPage, after: int) -> LogPage:
    """Return the first descending page of a topic as the last ascending one."""
    return replace(
        page,
        records=page.records[::-1],
        _batches=page._batches[::-1],
        after=after,
        next=page.until,
        more=False,
        within=None,
        gaps=[],
        trimmed={},
        emptied=[],
    )
