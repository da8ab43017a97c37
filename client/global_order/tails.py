"""The calls that follow a stream, or a topic in the order of its commits."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Sequence
from contextlib import aclosing
from dataclasses import replace
from datetime import datetime
from functools import partial
from itertools import count
from typing import Any, get_args

from msgspec import structs

from ...common.moments import moment_ms, parse_position
from ..aio.iterators import each_record
from ..api.read_options import PAGE_RECORDS, ReadOptions, to_epoch_ms
from ..api.reads import PAGE_BYTES, ResumePages
from ..api.record_filter import RecordFilter, record_filter
from ..api.tombstone_watch import TombstoneWatch, WatchedPages, without_cursors
from ..errors import PartitionRequired, Refused
from ..models.cursors import Cursor, looks_like_cursor
from ..models.streams import Page
from ..parameters.arguments import (
    checked_choice,
    checked_min_index,
    checked_offset,
    checked_stream,
)
from ..parameters.signatures import same_parameters_as
from ..partitions import partition_required, refuse_offsets
from ..record import Record
from ..tail.pushed_pages import PushedPages, ReadPosition
from ..tail.tail import OnGap, Tail
from ..transport.calls.retry import Backoff, is_retryable
from .calls import PAGE_RECORDS as LOG_PAGE_RECORDS
from .cursor_reads import checked_cursor
from .pages import LogPages
from .places import Place
from .topic_range import Bound, TopicRange
from .topic_reads import TopicReadCalls, partition_offsets

POLL_MS = 5000
"""Duration of a tail's long poll, and so the longest time that a frozen node goes unnoticed."""


class TailCalls(TopicReadCalls):
    """The part of `AsyncClient` that yields records as they arrive."""

    def tail_pages(
        self,
        stream: str,
        start: int | str | datetime | None = None,
        *,
        key: bytes | str | None = None,
        contains: bytes | str | None = None,
        excludes: bytes | str | Sequence[bytes | str] | None = None,
        ignore_case: bool = False,
        where: str | None = None,
        level: str | None = None,
        on_gap: OnGap = "raise",
        stream_id: str | None = None,
        progress: bool = False,
        append_time: bool = False,
        after: int | None = None,
    ) -> AsyncGenerator[Page]:
        """Yield the records of `tail` as pages, as they arrive.

        No page is empty, except with `progress`: while no record matches, an empty page then
        reports the new position every few seconds. A topic's pages have -1 for their offsets, and
        its empty ones come also while nothing is appended.
        """
        first, since = _parse_start(checked_stream(stream), start)
        options = ReadOptions(
            timestamp=since,
            key=key,
            wanted=record_filter(contains, ignore_case, where, level, excludes),
            stream_id=stream_id,
            append_time=append_time,
            min_index=checked_min_index(after),
        )
        checked_choice("on_gap", on_gap, get_args(OnGap))
        if isinstance(first, Cursor) and stream_id is not None:
            raise ValueError("stream_id cannot be combined with a cursor, which has the id")
        watch = TombstoneWatch(first, skips=on_gap == "skip")
        resume = self._follow(stream, first, options, on_gap, watch, progress=progress)
        return WatchedPages(resume, watch)

    def _follow(
        self,
        stream: str,
        start: Bound,
        options: ReadOptions,
        on_gap: OnGap,
        watch: TombstoneWatch,
        *,
        progress: bool,
        keeps_offsets: bool = True,
    ) -> ResumePages:
        """Return the reader for `tail_pages`, which starts at `start` or `options.timestamp`.

        If the stream gets partitions, it continues in the topic. With `keeps_offsets` it does not
        if it was started with an offset or an id, since its program counts in one partition.
        """
        offsets = [*partition_offsets(start), *filter(None, [options.stream_id])]
        read: ResumePages | None = None
        tail: Tail | None = None

        def as_topic(position: Bound) -> ResumePages:
            asked = options if position is None else replace(options, timestamp=None)
            return self._topic_tail(stream, position, asked, on_gap, watch, progress=progress)

        async def begin() -> ResumePages:
            nonlocal start, tail
            if isinstance(start, Cursor):
                start = await self._in_this_cluster(stream, start)
                watch.continue_at(stream, start)
            if isinstance(start, Place) or (isinstance(start, Cursor) and start.kind == "topic"):
                return as_topic(start)
            tail = await self._plain_tail(stream, start, options, on_gap, watch)
            return partial(tail.pages, progress=progress)

        def widen(refusal: PartitionRequired) -> ResumePages:
            reached = None if tail is None else tail.cursor
            if reached is None:
                refuse_offsets(refusal, *offsets)
            elif offsets and keeps_offsets:
                reason = (
                    "this tail began at an offset or id when it had one. Use a cursor, or name one"
                )
                raise partition_required(stream, len(refusal.partitions), reason) from None
            return as_topic(
                start if reached is None else structs.replace(reached, began=watch.began or 0)
            )

        async def resume() -> AsyncGenerator[Page]:
            nonlocal read
            while True:
                try:
                    read = read or await begin()
                    async with aclosing(read()) as pages:
                        async for page in pages:
                            yield watch.stamped(page)
                            del page  # a wait follows
                    return
                except PartitionRequired as refusal:
                    read = widen(refusal)

        return resume

    async def _plain_tail(
        self,
        stream: str,
        start: int | Cursor | None,
        options: ReadOptions,
        on_gap: OnGap,
        watch: TombstoneWatch,
    ) -> Tail:
        since = to_epoch_ms("timestamp", options.timestamp)
        stream_id, min_index = options.stream_id, options.min_index
        offset: int | None
        if isinstance(start, Cursor):
            offset, stream_id = start.offset, start.stream_id
            min_index = max(min_index, start.index)
        elif since is not None:
            offset = await self.offset_at(stream, since, consistency="local", after=min_index)
        else:
            offset = start
        tail = self._new_tail(
            stream,
            options.key,
            on_gap,
            stream_id,
            offset,
            wanted=options.wanted,
            since=since,
            append_time=options.append_time,
            min_index=min_index,
        )
        if watch.needs_tombstones:
            tail.check_page = self._tombstone_check(stream, watch, None)
        return tail

    def _topic_tail(
        self,
        topic: str,
        start: Bound,
        options: ReadOptions,
        on_gap: OnGap,
        watch: TombstoneWatch,
        *,
        progress: bool,
    ) -> ResumePages:
        """Return a function that yields a topic's records that have not been yielded yet."""
        options = replace(options, limit=LOG_PAGE_RECORDS, max_bytes=PAGE_BYTES)
        options = replace(options, wait_ms=POLL_MS, is_subscription=True)
        source = self._source.log_pages
        if start is None:
            source = partial(self._followed_pages, on_gap=on_gap)
        pages = self._new_topic_pages(topic, source, None)
        has_lost = partial(self._has_lost, topic, timeout=None)
        wanted = TopicRange(pages, options, has_lost, watch)
        reader: LogPages | None = None

        async def resume() -> AsyncGenerator[Page]:
            nonlocal reader
            if reader is None:
                await _seek_until_done(wanted, start)
                reader = LogPages(wanted.read, wanted.options, on_gap)
            following = wanted.pages_of(reader.follow(self._leave_node), skips_empty=not progress)
            async with aclosing(following):
                async for page in following:
                    yield page
                    del page  # a wait follows

        return resume

    def _new_tail(
        self,
        stream: str,
        key: bytes | str | None,
        on_gap: OnGap,
        stream_id: str | None,
        start: int | None,
        *,
        waits: bool = True,
        wanted: RecordFilter | None = None,
        since: int | None = None,
        append_time: bool = False,
        min_index: int = 0,
        page_records: int = PAGE_RECORDS,
        marks_history: bool = False,
    ) -> Tail:
        wait_ms = POLL_MS if waits else 0
        options = ReadOptions(
            limit=page_records,
            is_subscription=True,
            key=key,
            wait_ms=wait_ms,
            stream_id=stream_id,
            wanted=wanted,
            append_time=append_time,
            min_index=min_index,
            marks_history=marks_history,
        )

        async def poll(at: ReadPosition) -> Page:
            asked = replace(options, offset=at.offset, after=at.after, stream_id=at.stream_id)
            asked = replace(asked, consistency=at.consistency)
            return await self._page(stream, asked, None, is_exact=False)

        async def check_start(page: Page) -> None:
            if start is None or since is not None:
                starts = {stream: page.log_start_offset}
                await self._partial.check(stream, starts, (since, None), on_gap=on_gap)

        polls_only = (
            key is not None
            or wanted is not None
            or append_time
            or not (waits and self._source.allows_pushes)
        )
        source = PushedPages(
            self._caller,
            stream,
            stream_id,
            poll=poll,
            polls_only=polls_only,
            min_index=min_index,
        )
        return Tail(source, start, on_gap, check_start)

    @same_parameters_as(tail_pages)
    def tail(self, *args: Any, **options: Any) -> AsyncGenerator[Record]:
        """Yield records from `start` on, indefinitely; continue at another node when one fails.

        `start` is an offset (negative: counted from the end), None for the oldest kept record, a
        datetime or str for a time, as in `read_page`, or a page's `cursor`, as in `read_pages`.
        `key`, `where`, `level`, `contains`, `excludes` and `ignore_case` filter. `stream_id`, if
        given, is the id that the stream must have from the first page on. `append_time` and `after`
        are as in `read_page`.

        A topic's records come from all partitions, also added ones, in the order of their commits,
        and have their `stream`; `start` is as in `read`. A running tail continues when its stream
        gets a second partition. With a positive offset or a `stream_id`, it raises
        PartitionRequired in both cases.

        Raises Gap if records were removed before they were read, unless `on_gap` is "skip"; if the
        tail started at a cursor, also for a tombstone that compaction has removed. Raises
        BeyondHighWatermark if `start` is beyond the stream's end;
        UnknownStream if the stream is deleted or is not `stream_id`, also if another stream has
        taken its name (`replaced_by`); SessionLost if the cluster was replaced or restored to an
        earlier state.
        """
        return each_record(without_cursors(self.tail_pages(*args, **options)))


def _parse_start(stream: str, start: object) -> tuple[Bound, int | None]:
    """Return a tail's `start` as a position, or else as a time in ms.

    Raises TypeError, ValueError.
    """
    if isinstance(start, str) and looks_like_cursor(start):
        return checked_cursor(stream, start), None
    if isinstance(start, datetime) or (isinstance(start, str) and not start.isdigit()):
        try:
            return None, moment_ms("start", start, parse_position)
        except ValueError as error:
            if isinstance(start, str):
                error.args = (f"{error}; it is not a page's cursor either",)
            raise
    return None if start is None else checked_offset("start", start), None


async def _seek_until_done(wanted: TopicRange, start: Bound) -> None:
    """Find the start of a tail, however many retries that takes."""
    backoff = Backoff()
    for failures in count():
        try:
            await wanted.seek(start, None)
            return
        except Refused as failure:
            if not is_retryable(failure):
                raise
        await asyncio.sleep(backoff.pause_s(failures))
