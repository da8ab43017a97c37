"""The mark in a reader's cursors for the tombstones that compaction removed ahead of it.

A program that misses a tombstone may hold a deleted key for ever. A reader that starts at a cursor
therefore raises Gap. Any other goes on, since its program may not care, but marks its later
cursors: the reader that starts at one of those raises the Gap.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, Callable
from typing import Literal

from ..aio.iterators import ResumablePages
from ..errors import Gap
from ..host.loggers import get_logger
from ..models.cursors import Cursor
from ..models.streams import Page, with_beginning, with_missed_tombstone

_log = get_logger(__name__)


class TombstoneWatch:
    """One reader's treatment of missed tombstones."""

    def __init__(self, start: object = None, *, skips: bool = False, is_on: bool = True) -> None:
        """A reader that `skips` gaps accepts the loss, and so do its cursors."""
        self.is_strict = is_on and isinstance(start, Cursor)
        """True if the reader itself reports a missed tombstone."""
        self.marks = is_on and not (self.is_strict or skips)
        """True if its cursors are yet to be marked when it misses one."""
        self._skips = skips
        self._has_missed = False
        self.began: int | None = None
        """Raft index before which the reader had no records: 0 if unknown, None before a page."""
        if isinstance(start, int) and start > 0:
            self.began = 0

    @property
    def needs_tombstones(self) -> bool | Literal["if_known"]:
        """The value for the reader's `LogOptions`."""
        return "if_known" if self.marks else self.is_strict

    def continue_at(self, stream: str, cursor: Cursor) -> None:
        """Take over from the reader that issued `cursor`. Raises Gap."""
        self.began = cursor.began
        if cursor.has_missed and self.is_strict:
            at = cursor.index + 1 if cursor.kind == "topic" else cursor.offset
            detail = (
                f"compaction removed tombstones of {stream} ahead of the read that returned this"
                " cursor: its reader may still hold deleted keys"
            )
            self.report(Gap(at, at, facts={"stream": stream, "why": "compacted"}, detail=detail))

    def report(self, gap: Gap) -> None:
        """Raise the gap, log it, or leave it to the cursors."""
        if not self.is_strict:
            self.mark()
        elif self._skips:
            _log.warning("skipping removed tombstones: %s", gap.detail)
        else:
            raise gap

    def mark(self) -> None:
        self.marks, self._has_missed = False, True

    def stamped(self, page: Page) -> Page:
        """Return the reader's next page, with what its cursor must say."""
        if self.began is None:
            self.began = page.index
        page = with_beginning(page, self.began)
        return with_missed_tombstone(page) if self._has_missed else page


class WatchedPages(ResumablePages[Page]):
    """The iterator over the pages of a reader that has `watch`."""

    def __init__(self, resume: Callable[[], AsyncGenerator[Page]], watch: TombstoneWatch) -> None:
        super().__init__(resume)
        self.watch = watch


def without_cursors(pages: AsyncGenerator[Page]) -> AsyncGenerator[Page]:
    """Spare a new iterator the requests that only serve its cursors, and return it."""
    if isinstance(pages, WatchedPages):  # a subclass of the client may have wrapped it
        pages.watch.marks = False
    return pages
