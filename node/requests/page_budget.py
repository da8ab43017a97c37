"""The part of the response budget that one response holds while it is built."""

from __future__ import annotations

from cute_logger.common.type_mismatch import TypeMismatch

from .budgets import capped
from .context import Context


class PageBudget:
    """The memory of an unfiltered page, of jobs, or of a part of a backup.

    Its owner calls `release` once it is written. A page that `is_small` is expected to give a
    small response, even if its batch is large.
    """

    def __init__(self, context: Context, is_small: bool = False) -> None:
        self._is_small = is_small
        self.held_bytes = 0
        self.mismatches: set[TypeMismatch] = set()
        """The terms that missed values because of their type; a page's scans all report here."""
        self._context = context

    def hold(self, size: int) -> None:
        """Set the bytes that the page holds. Raises NoRoom."""
        size = capped(size)
        if (more := size - self.held_bytes) > 0:
            self._context.responses.take(more, size, is_small=self._is_small)
        else:
            self._context.responses.give_back(-more)
        self.held_bytes += more

    def end_scan(self) -> None:
        """Note that the page is complete, and may now have to wait for its client."""

    def release(self) -> None:
        self.hold(0)
