"""A consumer of the global order.

Its group's offset is the Raft index up to which all records are done. The commit's metadata has the
rest, each number with 19 digits, so that later metadata sorts higher:

    BEGAN                               as `LogPage.began`
    BEGAN/INDEX.NUMBER.STREAM.OFFSET    and the `within` after the last done record of an entry
"""

from __future__ import annotations

import asyncio
import re
from collections import deque
from collections.abc import AsyncGenerator, Callable
from contextlib import aclosing, suppress
from dataclasses import replace
from itertools import takewhile
from typing import Any

from ..api.groups import GroupCalls
from ..errors import CuteError
from ..global_order.pages import LogPages
from ..models.groups import Lease
from ..models.log import LogPage, position_after
from ..record import Record
from .consumer import Consumer, FindStart, Progress

SKIP_S = 2.0
"""Timeout for advancing past records that do not match the filter, when the consumer's `with` block
exits.
"""
_METADATA = re.compile(r"([0-9]{19})(?:/([0-9.]+))?")


class LogConsumer(Consumer):
    """A `Consumer` of many streams, in the order of their commits."""

    def __init__(
        self,
        log: GroupCalls,
        reader: Callable[[Lease, int, str | None, bool], LogPages],
        leave_node: Callable[[], None],
        group: str,
        position: str,
        member: str | None,
        *,
        start: FindStart | None,
        until_empty: bool,
    ) -> None:
        """Create a consumer whose group offset is stored under the name `position`.

        `reader` returns the pages to consume. Its arguments are the lease, the `began` and `within`
        values from the lease's metadata, and whether requests wait for new records.
        """

        async def follow(lease: Lease) -> AsyncGenerator[LogPage]:
            reader, is_new = self._reader_at(lease, waits=not until_empty), lease.offset is None
            async with aclosing(reader.follow(leave_node, until_empty=until_empty)) as pages:
                async for page in pages:
                    if is_new:
                        await self._commit_start(lease, _progress_before(page))
                        is_new = False
                    yield page
                    del page  # a wait follows

        super().__init__(log, follow, group, position, member, start=start)
        self._reader = reader
        self._received: deque[LogPage] = deque()
        """The pages that the current record and the unread ones belong to, the newest first."""

    def _reader_at(self, lease: Lease, *, waits: bool) -> LogPages:
        found = _METADATA.fullmatch(lease.metadata)
        began, within = (int(found[1]), found[2]) if found else (0, None)
        return self._reader(lease, began, within, waits)

    def _drop_records(self) -> None:
        super()._drop_records()
        self._received.clear()

    def _receive(self, page: Any) -> None:
        if not self._unread and self._in_hand is None:
            self._received.clear()
            if not page.records and page.within is None:
                self._done = _progress_after_entry(page, page.next)
        if page.records:
            held = sum(len(each.records) for each in self._received)
            while self._received and held - len(self._received[-1].records) > len(self._unread):
                held -= len(self._received.pop().records)
            self._received.appendleft(page)
        super()._receive(page)

    def _progress_after(self, record: Record) -> Progress:
        rest = len(self._unread)
        for page in self._received:
            if rest < len(page.records):
                break
            rest -= len(page.records)
        return _progress_in(page, len(page.records) - rest)

    async def _skip_filtered_records(self) -> None:
        """Advance the progress to just before the next record that matches the filter.

        This takes a separate read, because a long poll reports skipped records only when it
        returns.
        """
        offset, metadata = self._done or (self._lease.offset or 0, self._lease.metadata)
        lease = replace(self._lease, offset=offset, metadata=metadata)
        pages = self._reader_at(lease, waits=False).pages_to_end()
        with suppress(CuteError, TimeoutError):  # the next consumer reads these records again
            async with asyncio.timeout(SKIP_S), aclosing(pages):
                async for page in pages:
                    if (skipped := _progress_before(page)).offset > offset:
                        self._done = skipped
                    if page.records:
                        return


async def progress_at_time(pages: AsyncGenerator[LogPage], since: int) -> Progress:
    """Return the progress before the first record at or after a time, where `pages` begin.

    They begin with a whole entry, whose first records may be older.
    """
    async with aclosing(pages):
        page = await anext(pages)
        entry, progress = page.after + 1, _progress_after_entry(page, page.after)
        while True:
            older = takewhile(lambda r: r.index == entry and r.timestamp < since, page.records)
            if count := len([*older]):
                progress = _progress_in(page, count)
            if count < len(page.records) or page.within is None:
                return progress
            page = await anext(pages)


def _progress_in(page: LogPage, count: int) -> Progress:
    """Return the progress after the page's first `count` records, at least one."""
    record, is_last = page.records[count - 1], count == len(page.records)
    assert record.index is not None
    if is_last and page.within is None:
        return _progress_after_entry(page, page.next)
    if not is_last and page.records[count].index != record.index:
        return _progress_after_entry(page, record.index)
    cursor = position_after(record, page._batches[count - 1])
    within = ".".join([f"{each:019}" for each in cursor])
    return Progress(record.index - 1, f"{page.began:019}/{within}")


def _progress_before(page: LogPage) -> Progress:
    """Return the progress just before the page's first record, or at the end of an empty page."""
    end = (page.records[0].index or 0) - 1 if page.records else page.next
    return _progress_after_entry(page, end)


def _progress_after_entry(page: LogPage, index: int) -> Progress:
    return Progress(index, f"{page.began:019}")
