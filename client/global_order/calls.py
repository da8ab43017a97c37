"""The calls that read many streams in the order in which their records were committed.

A generator deletes each page after yielding it. Otherwise the page would last through the next
wait, and in the traceback of a failure.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, Callable, Sequence
from contextlib import aclosing
from dataclasses import replace
from datetime import datetime
from functools import partial
from time import monotonic
from typing import Any

from ...common.moments import looks_like_seconds
from ..aio.iterators import each_record
from ..api.groups import GroupCalls
from ..api.read_options import to_epoch_ms
from ..api.reads import PAGE_BYTES
from ..api.record_filter import record_filter
from ..errors import CuteError
from ..models.log import LogPage
from ..parameters.arguments import (
    checked_count,
    checked_min_index,
    checked_patterns,
)
from ..parameters.signatures import same_parameters_as
from ..record import Record
from ..record_memory import emptied_on_failure
from ..tail.tail import PROGRESS_S, OnGap
from .options import Headers, LogOptions, Streams, end_time_ms
from .pages import LogIterator, LogPages, ReadPages, in_pieces, in_time_range
from .source import PageSource

PAGE_RECORDS = 20_000
TIMED_PAGE_RECORDS = 1000
"""Records that a page needs where a range of time may leave out most of them."""
POLL_MS = 5000
"""Duration of a long poll, and so the longest time that a frozen node goes unnoticed."""


class LogCalls(GroupCalls):
    """The part of `AsyncClient` that reads the global order.

    It keeps no state of its own. Every page advances the session token, and records the cluster's
    id, so that the next page is never read from a different cluster.
    """

    _source: PageSource

    async def read_log_page(
        self,
        streams: Streams,
        after: int | str = 0,
        until: int | str | datetime | None = None,
        *,
        limit: int = 500,
        max_bytes: int | None = None,
        timestamp: int | str | datetime | None = None,
        key: bytes | str | None = None,
        headers: Headers | None = None,
        contains: bytes | str | None = None,
        excludes: bytes | str | Sequence[bytes | str] | None = None,
        ignore_case: bool = False,
        where: str | None = None,
        level: str | None = None,
        order: str = "asc",
        wait_ms: int = 0,
        consistency: str | None = None,
        max_lag_ms: int | None = None,
        within: str | None = None,
        cluster: str | None = None,
        session_token: int | None = None,
        timeout: float | None = None,
    ) -> LogPage:
        """Return one page of the global order, with its gaps; see `read_log_pages` for options.

        The page ends between two entries: it has `limit` records at most, unless its first entry
        has more. `wait_ms` waits for a first record. `within` comes from the previous page.
        """
        options = LogOptions(
            streams,
            0,
            until,
            limit,
            max_bytes,
            timestamp,
            key,
            headers,
            order,
            wait_ms,
            self._consistency(consistency, is_local=session_token is not None or bool(wait_ms)),
            max_lag_ms,
            within,
            cluster,
            wanted=record_filter(contains, ignore_case, where, level, excludes),
            min_index=checked_min_index(session_token, "session_token"),
        ).at(after)
        return await self._log_page(options, timeout)

    def read_log_pages(
        self,
        streams: Streams,
        after: int | str = 0,
        until: int | str | datetime | None = None,
        *,
        limit: int | None = None,
        timestamp: int | str | datetime | None = None,
        from_time: int | str | datetime | None = None,
        to_time: int | str | datetime | None = None,
        key: bytes | str | None = None,
        headers: Headers | None = None,
        contains: bytes | str | None = None,
        excludes: bytes | str | Sequence[bytes | str] | None = None,
        ignore_case: bool = False,
        where: str | None = None,
        level: str | None = None,
        order: str = "asc",
        on_gap: OnGap = "raise",
        consistency: str | None = None,
        max_lag_ms: int | None = None,
        cluster: str | None = None,
        page_records: int = PAGE_RECORDS,
        session_token: int | None = None,
        timeout: float | None = None,
    ) -> AsyncGenerator[LogPage]:
        """Yield pages with the records of many streams, in the order in which they were committed.

        `streams` are names and patterns: "orders-*,stock", or a list. The range is the Raft entries
        after index `after`, up to and including `until`: by default all that is retained when the
        first page is read. `timestamp` starts the range at the first record at or after a time; a
        datetime or str as `until` selects the records before that time. `order` "desc" yields the
        newest first. `key` and `headers` filter: `{"type": ["Paid", "Sent"]}`. So do `where`,
        `level`, `contains`, `excludes`, `ignore_case`, `from_time` and `to_time`, as in
        `read_page`. `limit` counts records, but only whole entries are returned, and at least one.

        Records share their `index` with all others of their entry, so store a page's `cursor`, and
        pass it as `after`. Unlike a bare index, a cursor also identifies the cluster, and the
        removals that predate the reader. `cluster`, from an earlier page, protects a bare index
        from being used on a restored cluster.

        `session_token` is what reads of one stream call `after`: a Raft index, such as a receipt's,
        that the node must have applied.

        Raises Gap if records in the range were removed; with `on_gap` "skip", pages report them in
        `gaps` instead. Raises SessionLost if the log never reached `after`, if the cluster is not
        `cluster`, or if a cursor lies beyond what a restored cluster has of the old one.
        Raises UnknownStream if a stream that is named without `*` is restored or recreated during
        the read, whatever `on_gap` is. A new read from the last cursor has its successor's records.
        """
        since, before = _time_bound_ms("from_time", from_time), _time_bound_ms("to_time", to_time)
        if (until_ms := end_time_ms(until)) is not None:
            before = until_ms if before is None else min(before, until_ms)
            until = until if order == "asc" else None  # an end keeps the cursor near that time
        if since:
            timestamp = max(since, to_epoch_ms("timestamp", timestamp) or 0)
        if limit is not None:
            least = 1 if since is None and before is None else TIMED_PAGE_RECORDS
            page_records = min(page_records, max(least, checked_count("limit", limit, least=1)))
        options = LogOptions(
            streams,
            0,
            until,
            page_records,
            PAGE_BYTES,
            timestamp,
            key,
            headers,
            order,
            consistency=self._consistency(consistency, is_local=session_token is not None),
            max_lag_ms=max_lag_ms,
            cluster=cluster,
            wanted=record_filter(contains, ignore_case, where, level, excludes),
            times=(since or None, before),
            min_index=checked_min_index(session_token, "session_token"),
        ).at(after)
        read = partial(self._source.log_pages, timeout=timeout)
        resume, reader = self._log_range(read, options, on_gap)
        if limit is None:
            return LogIterator(resume, reader)
        return LogIterator(_limit_records(resume, limit, is_down=order == "desc"), reader)

    def _log_range(
        self, read_pages: ReadPages, first: LogOptions, on_gap: OnGap
    ) -> tuple[Callable[[], AsyncGenerator[LogPage]], LogPages]:
        """Return a function that yields the remaining pages of a range, and its reader."""
        streams, (since, before) = checked_patterns(first.streams), first.times
        trimmed: dict[str, int] = {}
        emptied: list[str] = []

        async def read(options: LogOptions) -> AsyncGenerator[LogPage]:
            async with aclosing(read_pages(options)) as pages:
                async for page in pages:
                    trimmed.update(_trims_in(page))
                    emptied.extend(page.emptied)
                    if first.order == "asc":
                        with emptied_on_failure(page.records):
                            await check_start()
                    yield in_time_range(page, since, before)
                    del page

        async def check_start() -> None:
            times = to_epoch_ms("timestamp", first.timestamp), before
            await self._partial.check(streams, trimmed, times, on_gap=on_gap)
            await self._partial.check_emptied(streams, emptied, times[0])
            trimmed.clear()
            emptied.clear()

        reader = LogPages(read, first, on_gap)

        async def resume() -> AsyncGenerator[LogPage]:
            async with aclosing(reader.pages_to_end()) as pages:
                async for page in pages:
                    yield page
                    del page
            await check_start()  # a descending read has only now reached it

        return resume, reader

    @same_parameters_as(read_log_pages)
    async def read_log(self, *args: Any, **options: Any) -> list[Record]:
        """Return the records of many streams in the order of their commits, as one list.

        Each has its `stream` and its `index`. The options are as in `read_log_pages`.
        """
        async with aclosing(self.read_log_pages(*args, **options)) as pages:
            return [record async for page in pages for record in page.records]

    def tail_log_pages(
        self,
        streams: Streams,
        after: int | str = 0,
        *,
        timestamp: int | str | datetime | None = None,
        key: bytes | str | None = None,
        headers: Headers | None = None,
        contains: bytes | str | None = None,
        excludes: bytes | str | Sequence[bytes | str] | None = None,
        ignore_case: bool = False,
        where: str | None = None,
        level: str | None = None,
        on_gap: OnGap = "raise",
        cluster: str | None = None,
        session_token: int | None = None,
    ) -> AsyncGenerator[LogPage]:
        """Yield the records of `tail_log` as pages, as they arrive.

        While the filters leave out all new records, a page without records comes every few
        seconds. Store its `cursor` too, or a restart may get a Gap for records that did not match.
        A quiet reader also gets such a page once 10,000 other streams have been deleted.
        """
        options = replace(tail_options(streams, after, key, headers, cluster), timestamp=timestamp)
        options = replace(
            options,
            wanted=record_filter(contains, ignore_case, where, level, excludes),
            min_index=checked_min_index(session_token, "session_token"),
        )
        pages = LogPages(partial(self._followed_pages, on_gap=on_gap), options, on_gap)

        async def resume() -> AsyncGenerator[LogPage]:
            nonlocal options  # the position that the caller has
            checked_at = monotonic()
            async with aclosing(pages.follow(self._leave_node)) as following:
                async for page in following:
                    if not (page.records or page.gaps):
                        if monotonic() - checked_at < PROGRESS_S:
                            continue
                        checked_at = monotonic()
                        if not await self._has_skipped(options, page):
                            continue
                    options, checked_at = options.next_options(page), monotonic()
                    yield page
                    del page

        return LogIterator(resume, pages)

    async def _has_skipped(self, start: LogOptions, page: LogPage) -> bool:
        """Return whether an unfiltered read finds records or gaps between `start` and the end of
        the empty `page`.

        Only then can a restart from `start` raise a Gap that a restart from `page` would avoid.
        """
        if page.next <= start.after:
            return False
        unfiltered = replace(
            start, until=page.next, key=None, headers=None, wanted=None, limit=1, wait_ms=0
        )
        try:
            found = await self._log_page(unfiltered)
        except CuteError:
            return False  # the tail's next request reports a lasting failure
        return bool(found.records or found.gaps)

    @same_parameters_as(tail_log_pages)
    def tail_log(self, *args: Any, **options: Any) -> AsyncGenerator[Record]:
        """Yield the records of many streams in the order of their commits, indefinitely.

        It continues at another node when one fails, and includes streams that are created later.
        The options and errors are as in `read_log_pages`.
        """
        return each_record(in_pieces(self.tail_log_pages(*args, **options)))

    async def _followed_pages(
        self, options: LogOptions, on_gap: OnGap = "raise"
    ) -> AsyncGenerator[LogPage]:
        """Yield the pages of a tail or consumer, and report if it starts after removed records."""
        streams = checked_patterns(options.streams)
        since = to_epoch_ms("timestamp", options.timestamp)
        async with aclosing(self._source.log_pages(options)) as pages:
            async for page in pages:
                with emptied_on_failure(page.records):
                    await self._partial.check(
                        streams, _trims_in(page), (since, None), on_gap=on_gap
                    )
                    await self._partial.check_emptied(streams, page.emptied, since)
                since = None
                yield page
                del page

    def _leave_node(self) -> None:
        self._caller.subscriptions.leave_leaderless_node()

    async def _log_page(self, options: LogOptions, timeout: float | None = None) -> LogPage:
        options = replace(options, is_single=True)
        async with aclosing(self._source.log_pages(options, timeout)) as pages:
            return await anext(pages)


def _trims_in(page: LogPage) -> dict[str, int]:
    """Return the trims that the reader gets no Gap for, as `PartialResults.check` takes them."""
    earlier = (gap for gap in page._earlier_gaps if gap.why == "trim")
    return page.trimmed or {gap.stream or "": gap.at for gap in earlier}


def _time_bound_ms(name: str, moment: int | str | datetime | None) -> int | None:
    """Return a bound of a range of time in ms. Raises TypeError, ValueError."""
    ms = to_epoch_ms(name, moment)
    if ms is not None and looks_like_seconds(ms):
        raise ValueError(f"{name}: {ms} is in early 1970: expected ms, but this may be seconds")
    return ms


def tail_options(
    streams: Streams,
    after: int | str,
    key: bytes | str | None,
    headers: Headers | None,
    cluster: str | None,
) -> LogOptions:
    options = LogOptions(streams, 0, None, PAGE_RECORDS, PAGE_BYTES, None, key, headers)
    return replace(options, wait_ms=POLL_MS, cluster=cluster, is_endless=True).at(after)


def _limit_records(
    resume: Callable[[], AsyncGenerator[LogPage]], limit: int, *, is_down: bool
) -> Callable[[], AsyncGenerator[LogPage]]:
    """Wrap the page generator `resume` so that it stops after `limit` records.

    Raft entries are never cut: it stops after the last entry that fits, but yields at least one.
    """
    left = limit
    begun: int | None = None
    """Raft index of the entry whose records are being yielded; it is completed even beyond `limit`.
    """

    async def resume_limited() -> AsyncGenerator[LogPage]:
        nonlocal left, begun
        async with aclosing(resume()) as pages:
            async for page in pages:
                records = page.records
                if begun is None and left == limit and records:
                    begun = records[0].index
                at = max(left, sum(record.index == begun for record in records))
                if at < len(records):
                    beyond = records[at].index or 0
                    kept = [record for record in records[:at] if record.index != beyond]
                    end = beyond if is_down else beyond - 1
                    yield replace(page, records=kept, next=end, more=True, within=None)
                    return
                yield page
                left -= len(records)
                begun = records[-1].index if records and page.within else begun
                if left <= 0 and page.within is None:
                    return
                del page, records

    return resume_limited
