"""Failed futures that nobody inspected: a flush or a close raises the first."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from time import monotonic
from typing import Any, NamedTuple, TypeAlias

from ..blocking.sent_future import SentFuture
from ..errors import CuteError
from ..host.loggers import get_logger
from .stored_failures import forget_raise

_log = get_logger(__name__)

WARN_AFTER_S = 5.0
"""Age of an unchecked failure at which a send warns, and the shortest interval of warnings."""
FUTURES_MAX = 10_000
"""Maximum number of failed futures kept; the records of further ones are only counted."""
TRACEBACKS_MAX = 4
"""Number of raised failures whose tracebacks a sweep leaves: the program may be handling them."""
_SWEPT_PER_BATCH = 100
"""Number of futures that sweeps may look at for each resolved batch."""
_BYTES_PER_SWEPT = 100
"""Bytes of resolved batches for which sweeps may look at one more future."""

AnyFuture: TypeAlias = asyncio.Future[Any] | SentFuture[Any]


class _Failed(NamedTuple):
    future: AnyFuture
    record_count: int
    cause: CuteError
    failed_at: float


class UncheckedFailures:
    """The failed futures of one producer, until they are checked.

    A checked future must leave: its exception has been raised, and refers to the program's frames.
    A `SentFuture` removes itself. asyncio's futures have no hook for that, so `sweep` finds them.
    The unchecked futures of its batch share that exception, so `sweep` also removes tracebacks.
    """

    def __init__(self) -> None:
        self._failed: dict[AnyFuture, _Failed] = {}
        """The futures, oldest first. Any thread may remove one."""
        self._raised: list[CuteError] = []
        """The failures that had a traceback at the last sweep, in the order of their discovery."""
        self._sweep_credit = 0
        self._left_out = 0
        """Number of failed records whose futures were not kept."""
        self.warn_at: float | None = None
        """Time from which `warn_if_due` looks at the futures; None without a new failure."""

    def add(self, failed: Iterable[tuple[AnyFuture, int]], failure: CuteError) -> None:
        """Remember failed futures, each with its number of records."""
        now = monotonic()
        for future, count in failed:
            self._keep(_Failed(future, count, failure, now))
        if len(self._failed) > 2 * FUTURES_MAX:
            self.sweep()
            for entry in [*self._failed.values()][FUTURES_MAX:]:
                if self._failed.pop(entry.future, None) is not None:
                    self._left_out += entry.record_count
        if self.warn_at is None:
            self.warn_at = now + WARN_AFTER_S

    def _keep(self, entry: _Failed) -> None:
        future = entry.future
        if (earlier := self._failed.get(future)) is not None:  # a `send_many` in several batches
            entry = earlier._replace(record_count=earlier.record_count + entry.record_count)
        self._failed[future] = entry
        if isinstance(future, SentFuture):
            future._unchecked_in = self._failed
        if _is_checked(future):  # last: another thread may be checking it
            self._failed.pop(future, None)

    def earn_sweep(self, batch_bytes: int) -> bool:
        """Count a resolved batch, and return whether a sweep is due.

        With many unchecked futures, sweeps become rarer, so that they cost a small part of sending.
        """
        if not (self._failed or self._raised):
            return False
        self._sweep_credit += _SWEPT_PER_BATCH + batch_bytes // _BYTES_PER_SWEPT
        if self._sweep_credit < len(self._failed):
            return False
        self._sweep_credit = 0
        return True

    def sweep(self) -> None:
        """Forget the futures that have been checked, and the older tracebacks of the others."""
        for future in [*self._failed]:
            if _is_checked(future):
                self._failed.pop(future, None)
        failures = dict.fromkeys(entry.cause for entry in [*self._failed.values()])
        raised = {failure: None for failure in failures if failure.__traceback__ is not None}
        earlier = [failure for failure in self._raised if failure in raised]
        self._raised = [*dict.fromkeys(earlier) | raised]
        for failure in earlier[: max(0, len(raised) - TRACEBACKS_MAX)]:
            forget_raise(failure)

    def warn_if_due(self, stream: str) -> None:
        """Warn if a failure has stayed unchecked: a service's producer may not end for months.

        Call this on a sender's thread. The client's own could wait for the lock of a log handler
        that waits for the client.
        """
        warn_at = self.warn_at
        if warn_at is None or monotonic() < warn_at:
            return
        self.warn_at = None
        if not (unseen := self._unchecked()):
            return
        due_at = unseen[0].failed_at + WARN_AFTER_S
        if monotonic() < due_at:
            self.warn_at = due_at
            return
        message = "records sent to stream %s failed, and their futures were not checked: %d (%s)"
        _log.warning(message, stream, *self.peek())

    def peek(self) -> tuple[int, CuteError | None]:
        """Return the number of uninspected failed records and the first one's cause; any thread."""
        unseen = self._unchecked()
        if not unseen:
            return 0, None
        return sum(each.record_count for each in unseen) + self._left_out, unseen[0].cause

    def take(self) -> CuteError | None:
        """Return the first unchecked failure, and count all of them as checked.

        A `send_many` stays as long as some of its batches are pending.
        """
        failures = [each.future.exception() for each in self._unchecked()]
        self.sweep()
        self._raised = []
        self._left_out = 0
        first = failures[0] if failures else None
        assert first is None or isinstance(first, CuteError)
        return first

    def take_over(self, other: UncheckedFailures) -> None:
        """Move the oldest unchecked future of `other` here, and count the others as checked."""
        for entry in other._unchecked()[:1]:
            other._failed.pop(entry.future, None)
            self.add([(entry.future, entry.record_count)], entry.cause)
        other.take()

    def _unchecked(self) -> list[_Failed]:
        return [each for each in [*self._failed.values()] if _is_unchecked(each.future)]


def _is_checked(future: AnyFuture) -> bool:
    return future.done() and not future._log_traceback


def _is_unchecked(future: AnyFuture) -> bool:
    return future.done() and future._log_traceback  # cleared by `result` and `exception`
