"""Failed futures that nobody inspected: their producer warns of them, and raises one at its end."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable
from typing import Any, TypeAlias

from ..blocking.sent_future import SentFuture
from ..errors import CuteError

FUTURES_MAX = 10_000
"""Maximum number of failed futures kept; the records of further ones are only counted."""


AnyFuture: TypeAlias = asyncio.Future[Any] | SentFuture[Any]


class UncheckedFailures:
    def __init__(self, on_added: Callable[[], None]) -> None:
        self._on_added = on_added
        self._failed: list[tuple[AnyFuture, int, CuteError]] = []
        self._left_out = 0
        """Number of failed records whose futures were not kept."""

    def add(self, failed: Iterable[tuple[AnyFuture, int]], failure: CuteError) -> None:
        """Remember failed futures, each with its number of records."""
        self._failed += [(future, count, failure) for future, count in failed]
        if len(self._failed) > 2 * FUTURES_MAX:
            unseen = [each for each in self._failed if _is_unchecked(each[0])]
            self._left_out += sum(count for _, count, _ in unseen[FUTURES_MAX:])
            self._failed = unseen[:FUTURES_MAX]
        self._on_added()

    def peek(self) -> tuple[int, CuteError | None]:
        """Return the number of uninspected failed records and the first one's cause; any thread."""
        unseen = [each for each in self._failed if _is_unchecked(each[0])]
        if not unseen:
            return 0, None
        return sum(count for _, count, _ in unseen) + self._left_out, unseen[0][2]

    def take(self) -> tuple[int, CuteError | None]:
        """Return the number of uninspected failed records and the first failure; forget them."""
        count, _ = self.peek()
        failures = [future.exception() for future, _, _ in self._failed if _is_unchecked(future)]
        self._failed, self._left_out = [], 0
        first = failures[0] if failures else None
        assert first is None or isinstance(first, CuteError)
        return count, first


def _is_unchecked(future: AnyFuture) -> bool:
    return future.done() and future._log_traceback  # cleared by `result` and `exception`
