"""The calls that follow a stream, or a topic in the order of its commits."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Sequence
from contextlib import aclosing
from dataclasses import replace
from datetime import datetime
from functools import partial
from typing import Any

from ...common.moments import moment_ms, parse_position
from ..aio.iterators import ResumablePages, each_record
from ..api.read_options import PAGE_RECORDS, ReadOptions
from ..api.reads import ResumePages
from ..api.record_filter import RecordFilter, record_filter
from ..errors import (
    PartitionRequired,
)
from ..models.streams import Page
from ..parameters.arguments import (
    checked_min_index,
    checked_offset,
    checked_stream,
)
from ..parameters.signatures import same_parameters_as
from ..partitions import partition_required, refuse_offsets
from ..read_budget import PageDecoder
from ..record import Record
from ..tail.pushed_pages import PushedPages, ReadPosition
from ..tail.tail import OnGap, Tail
from .topic_reads import TopicReadCalls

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
        reports the new `next_offset` every few seconds. A topic's pages have no offsets, and no
        empty ones come.
        """
        wanted = record_filter(contains, ignore_case, where, level, excludes)
        tail_at = partial(
            self._new_tail,
            checked_stream(stream),
            key,
            on_gap,
            stream_id,
            wanted=wanted,
            append_time=append_time,
            min_index=checked_min_index(after),
        )
        since: int | None = None
        read: ResumePages | None = None
        if isinstance(start, datetime) or (isinstance(start, str) and not start.isdigit()):
            since = moment_ms("start", start, parse_position)
        else:
            offset = None if start is None else checked_offset("start", start)
            read = partial(tail_at(offset).pages, progress=progress)
        has_yielded = False

        def widen(refusal: PartitionRequired) -> ResumePages:
            """Return the tail of the whole topic, unless this one has a position in a partition."""
            if has_yielded or (since is not None and read is not None):
                reason = "this tail began when it had one. Start it again, or name one"
                raise partition_required(stream, len(refusal.partitions), reason) from None
            refuse_offsets(refusal, start if since is None else None, stream_id)
            options = ReadOptions(
                timestamp=since, key=key, wanted=wanted, append_time=append_time, after=after
            )
            return self._topic_tail(stream, options, on_gap)

        async def resume() -> AsyncGenerator[Page]:
            nonlocal read, has_yielded
            while True:
                try:
                    if read is None:
                        assert start is not None
                        offset = await self.offset_at(
                            stream, start, consistency="local", after=after
                        )
                        read = partial(tail_at(offset, since=since).pages, progress=progress)
                    async with aclosing(read()) as pages:
                        async for page in pages:
                            has_yielded = True
                            yield page
                            del page  # a wait follows
                    return
                except PartitionRequired as refusal:
                    read = widen(refusal)

        return ResumablePages(resume)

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
        decoder: PageDecoder | None = None,
    ) -> Tail:
        """Return a tail; `decoder` makes it a partition of a reader that has a `ReadBudget`."""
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
            decoder=decoder,
        )

        async def poll(at: ReadPosition) -> Page:
            asked = replace(options, offset=at.offset, after=at.after, stream_id=at.stream_id)
            asked = replace(asked, consistency=at.consistency)
            return await self._page(stream, asked.within_budget(), None, is_exact=False)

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
            decoder=decoder or PageDecoder(),
            waits=waits,
            min_index=min_index,
        )
        return Tail(source, start, on_gap, check_start)

    @same_parameters_as(tail_pages)
    def tail(self, *args: Any, **options: Any) -> AsyncGenerator[Record]:
        """Yield records from `start` on, indefinitely; continue at another node when one fails.

        `start` is an offset (negative: counted from the end), None for the oldest kept record, or a
        datetime or str for a time, as in `read_page`. `key`, `where`, `level`, `contains`,
        `excludes` and `ignore_case` filter. `stream_id`, if given, is the id that the stream must
        have from the first page on. `append_time` and `after` are as in `read_page`.

        A topic's records come from all partitions, also added ones, in the order of their commits,
        and have their `stream`. An offset or a `stream_id` then raises PartitionRequired. So does a
        running tail when its stream gets a second partition.

        Raises Gap if records were removed before they were read, unless `on_gap` is "skip";
        BeyondHighWatermark if `start` is beyond the stream's end;
        UnknownStream if the stream is deleted or is not `stream_id`, also if another stream has
        taken its name (`replaced_by`); SessionLost if the cluster was replaced or restored to an
        earlier state.
        """
        return each_record(self.tail_pages(*args, **options))
