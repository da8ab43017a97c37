"""The records of one `read`, collected from as many pages as it takes, and page filters. No I/O."""

from __future__ import annotations

from dataclasses import replace
from math import inf

from ..models.streams import Page
from ..record import Record
from .read_options import PAGE_RECORDS, ReadOptions

BYTES_MAX = 64 * 1024 * 1024
"""Maximum total size of the keys and values that a read without `limit` collects, in bytes."""


class PageCollector:
    """The records collected so far by one `read` call.

    `next` holds the options for the next page request, or None once the read is complete.
    """

    def __init__(self, asked: ReadOptions, *, is_limited: bool) -> None:
        """`is_limited` is True if the caller passed a `limit`."""
        self.records: list[Record] = []
        self.is_whole = False
        """True if the read has reached the end of the requested range."""
        self.next: ReadOptions | None = asked
        if asked.limit > PAGE_RECORDS:
            self.next = replace(asked, limit=PAGE_RECORDS)
        self._asked = asked
        self._is_limited = is_limited
        self._size = 0

    def add_page(self, page: Page) -> None:
        """Add the records of a fetched page, and set `next` to the following request or None."""
        asked = self._asked
        self.records += page.records
        self.is_whole = _reaches_end(page, asked)
        if self.is_whole or self._has_enough(page):
            self.next = None
            return
        self.next = replace(
            asked,
            offset=page.next_offset,
            timestamp=None,
            stream_id=page.stream_id,
            limit=min(asked.limit - len(self.records), PAGE_RECORDS),
            wait_ms=0 if self.records else asked.wait_ms,
        )

    def _has_enough(self, page: Page) -> bool:
        if not self.records:
            return False
        if len(self.records) >= self._asked.limit or self._asked.max_bytes is not None:
            return True
        self._size += sum(len(each.key or b"") + len(each.value or b"") for each in page.records)
        return not self._is_limited and self._size >= BYTES_MAX


def _reaches_end(page: Page, asked: ReadOptions) -> bool:
    """Return whether the page reaches the end of the range."""
    if asked.order == "desc":
        return page.next_offset <= max(asked.until or 0, page.log_start_offset)
    end = page.high_watermark if asked.until is None else min(asked.until, page.high_watermark)
    return page.next_offset >= end


def filter_page(page: Page, options: ReadOptions, wider: ReadOptions) -> Page:
    """Filter by key, timestamp and text a page that an older node returned for `wider` options."""
    key, since = options.key_bytes, options.from_time or 0
    until = inf if options.to_time is None else options.to_time
    found = [
        record
        for record in page.records
        if since <= (record.timestamp or 0) < until and (key is None or record.key == key)
    ]
    if options.wanted is not None and wider.wanted is None:
        found = options.wanted.apply(found)
    if len(found) <= options.limit:
        return replace(page, records=found)
    last = found[options.limit - 1].offset or 0
    next_offset = last + 1 if options.order == "asc" else last
    return replace(page, records=found[: options.limit], next_offset=next_offset)


def page_within(page: Page, start: int, stop: int) -> Page:
    """Return `page` without the records outside [start, stop)."""
    ends = [record.offset or 0 for record in (*page.records[:1], *page.records[-1:])]
    if all(start <= offset < stop for offset in ends):
        return page
    kept = [record for record in page.records if start <= (record.offset or 0) < stop]
    return replace(page, records=kept)
