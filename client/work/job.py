"""A job: a record that one worker holds exclusively."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from datetime import timedelta
from math import ceil
from os import getpid
from time import monotonic
from traceback import format_exception
from types import TracebackType
from typing import Any, Self, overload

from ...common.dead_letters import ERROR_CHARS_MAX
from ..blocking.guarded_exit import guarded_exit
from ..errors import ClientUnusable, LeaseLost
from ..host.loggers import get_logger
from ..host.uptime import uptime_s
from ..record import Record
from .backoff import checked_pause
from .exchange import Report
from .nesting import JobStack, current_stack
from .shutdown import is_cancellation, is_from_stop_signal

_log = get_logger(__name__)

LONGEST_PAUSE_S = 300
"""Longest pause between attempts, without a `backoff`."""


class Job:
    """A `record` to process inside `with job` or `async with job`; a normal exit marks it as done.

    An exception in the block is logged and suppressed, and the record is redelivered to any free
    worker: after the worker's `backoff`, by default one second, then two, four …, five minutes at
    most. `retry` and `reject` choose another outcome. `attempt` counts from 1.
    `sys.exit` and a cancellation, as by a timeout, are not suppressed, but count as failures too.
    If the worker itself is being stopped, as by Ctrl-C, others get the record at once, and the
    attempt does not count.

    Jobs of one `work` call that are nested in one thread or task, as in an `ExitStack`, fail
    together: only the outermost block suppresses the exception.
    """

    __slots__ = (
        "_backoff",
        "_cancelled",
        "_chosen",
        "_chosen_for",
        "_end",
        "_exit_guard",
        "_has_dead_letters",
        "_has_ended",
        "_is_first_rerun",
        "_is_last_attempt",
        "_partition",
        "_pid",
        "_stack",
        "_stream",
        "_taker",
        "admitted_at",
        "attempt",
        "ends_at",
        "is_begun",
        "is_noted",
        "is_suspect",
        "lease",
        "record",
        "taken_at",
    )

    def __init__(
        self,
        record: Record,
        attempt: int,
        lease: int,
        ends_at: float,
        end: Callable[[Job, Report], None],
        *,
        stream: str = "",
        partition: str = "",
        cancelled: Callable[[Job, BaseException], None] | None = None,
        backoff: Callable[[int], float] | None = None,
        has_dead_letters: bool = False,
    ) -> None:
        """`end` is called with the job's outcome, on any thread; after a cancellation, `cancelled`
        is called instead, and decides the outcome. `stream` is for log messages, and `partition`
        for requests: it has `@0` also on a plain stream.
        """
        self.record = record
        self.attempt = attempt
        """Number of this attempt, from 1; it may count one in which a crashed worker never began.
        """
        self.lease = lease
        self.ends_at = ends_at
        """Expiry of the job's lease on the `uptime_s` clock; until then no other worker gets the
        job.
        """
        self.is_suspect = False
        """True if a worker became unresponsive while it held this job."""
        self._is_first_rerun: bool | None = None
        """True if that has happened only once (`reruns.py`); None until the cluster was asked."""
        self.is_begun = False
        self.is_noted = False
        """True once the cluster knows the job's outcome."""
        self.taken_at = monotonic()
        self.admitted_at: float | None = None
        """Time from which other workers of the process count the job as running (`turns.py`)."""
        self._end = end
        self._exit_guard: object = None
        self._pid = getpid()
        self._cancelled = cancelled
        self._taker: asyncio.Task[Any] | None = None
        """The task whose loop took the job."""
        self._stream = stream
        self._partition = partition
        self._backoff = backoff
        self._has_dead_letters = has_dead_letters
        self._chosen: Report | None = None
        """The outcome that `retry` or `reject` has set."""
        self._chosen_for: BaseException | None = None
        """The reason for that outcome, if it is an exception."""
        self._has_ended = False
        self._is_last_attempt = False
        self._stack: JobStack | None = None
        """The stack of the thread or task that is inside this job's block."""

    @overload
    def json[T](self, kind: type[T]) -> T: ...
    @overload
    def json(self, kind: object = ...) -> Any: ...
    def json(self, kind: Any = Any) -> Any:
        """Return `record.json(kind)`. Call it inside `with job`, so that bad JSON fails the job."""
        return self.record.json(kind)

    def retry(self, after: float | timedelta | None = None, *, reason: object = None) -> None:
        """Fail this attempt, and run the job again `after` seconds; by default after its `backoff`.

        The attempt counts: if it was the last, the job becomes a dead letter with `reason` as its
        error. The call returns normally. It takes effect when `with job` ends, even if that is by
        an exception, or at once if the job was not entered. Raises ClientUnusable if the job has
        ended.
        """
        pause_s = self._pause_s() if after is None else checked_pause("after", after)
        error = "the job asked for a retry" if reason is None else _describe_reason(reason)
        self._choose(self.said("failed", pause_s, error), reason)

    def reject(self, reason: object) -> None:
        """Make the job a dead letter without further attempts; `reason` is a text or an exception.

        It takes effect as `retry` does. Raises ValueError if the worker has no `dead_letters`.
        """
        error = _describe_reason(reason)
        if not self._has_dead_letters:
            raise ValueError(f"reject({error!r}) requires work(attempts=…, dead_letters=…)")
        self._choose(replace(self.said("failed", 0, error), attempts=self.attempt), reason)
        _log.warning(
            "job at offset %s of stream %s was rejected: %s",
            self.record.offset,
            self._stream,
            error,
            extra={"offset": self.record.offset, "attempt": self.attempt},
        )

    def _pause_s(self) -> float:
        if self._backoff is not None:
            try:
                return self._backoff(self.attempt)
            except Exception:  # the job's failure must still be reported
                _log.exception("backoff(%d) failed; using the default pause", self.attempt)
        return min(1 << min(self.attempt - 1, 16), LONGEST_PAUSE_S)

    def _choose(self, outcome: Report, reason: object) -> None:
        if self._has_ended or self.is_noted:
            raise ClientUnusable(f"the job at offset {self.record.offset} has already ended")
        self._chosen_for = reason if isinstance(reason, BaseException) else None
        if self.is_begun:
            self._chosen = outcome
        else:
            with self:
                self._chosen = outcome

    def _check_undecided(self) -> None:
        if self._chosen is not None:
            raise ClientUnusable(f"the job at offset {self.record.offset} was retried or rejected")

    def said(self, kind: str, delay_s: float = 0, error: str = "") -> Report:
        assert self.record.offset is not None
        return Report(self.record.offset, self.lease, kind, ceil(delay_s * 1000), error)

    def __enter__(self) -> Self:
        """Begin the job. Raises LeaseLost if its lease has ended: another worker may have it."""
        if uptime_s() >= self.ends_at:
            raise LeaseLost(f"the lease of the job at offset {self.record.offset} has expired")
        self._check_undecided()
        self.is_begun = True
        self._has_ended = False
        if self._stack is None:
            self._stack = current_stack()
            self._stack.jobs[self] = None
        return self

    @guarded_exit
    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> bool:
        is_suppressed = isinstance(error, Exception) and self._suppresses(error)
        had_ended = self._has_ended
        self._leave_block()
        if error is None:
            if not had_ended:  # else a second `with job` inside this one has reported it
                self._end(self, self._chosen_report() or self.said("done"))
        elif self._pid != getpid():
            pass  # the child of a fork is ending; the job belongs to its parent
        elif isinstance(error, Exception):
            self._end(self, self._failure_report(error))
        elif chosen := self._chosen_report():
            self._end(self, chosen)
        elif is_from_stop_signal(error):
            self._end(self, self.said("returned"))
        elif is_cancellation(error) and self._cancelled is not None:
            self._cancelled(self, error)
        else:
            self._end(self, self._failure_report(error))
        self._exit_guard = None
        return is_suppressed

    def _suppresses(self, error: Exception) -> bool:
        stack = self._stack
        is_passed_on = stack is not None and stack.pass_on(self, error)
        return not is_passed_on and self._pid == getpid()

    def _has_same_worker(self, other: Job) -> bool:
        return self._end == other._end  # a bound method of the worker

    def _leave_block(self) -> None:
        self._has_ended = True
        if (stack := self._stack) is not None:
            stack.jobs.pop(self, None)
            self._stack = None

    def _release(self) -> None:
        """Give the job back, so that this attempt does not count."""
        self._leave_block()
        with suppress(ClientUnusable):
            self._end(self, self.said("returned"))

    @property
    def _has_outcome(self) -> bool:
        """True after `retry`, `reject` or `transact`, and once a `with job` block has ended."""
        return self._chosen is not None or self.is_noted or self._has_ended

    @property
    def _is_entered(self) -> bool:
        return self.is_begun

    def _exit_was_skipped(self, _: object) -> None:
        """Return a job whose outcome an interrupt has cost; its lease would be renewed for ever."""
        self._exit_guard = None
        if self.is_begun and self._pid == getpid():
            self._release()

    def _failure_report(self, error: BaseException) -> Report:
        """Log the failure of this attempt, and return its report."""
        reason = _describe_error(error)
        _log.warning(
            "job at offset %s of stream %s failed (attempt %d): %s",
            self.record.offset,
            self._stream,
            self.attempt,
            reason,
            extra={"offset": self.record.offset, "attempt": self.attempt},
            exc_info=error,
        )
        report = self._chosen or self.said("failed", self._pause_s(), reason)
        self._log_if_dead_letter(report, error)
        return report

    def _chosen_report(self) -> Report | None:
        """Return the outcome that `retry` or `reject` has set, and log it if it is final."""
        if self._chosen is not None:
            self._log_if_dead_letter(self._chosen, self._chosen_for)
        return self._chosen

    def _log_if_dead_letter(self, report: Report, cause: BaseException | None) -> None:
        is_rejected = report.attempts is not None
        is_final = is_rejected or self._is_last_attempt
        if is_final and not self.is_noted:  # `transact` may have marked it as done
            _log.error(
                "job at offset %s of stream %s becomes a dead letter after attempt %d: %s",
                self.record.offset,
                self._stream,
                self.attempt,
                report.error,
                extra={"offset": self.record.offset, "attempt": self.attempt},
                exc_info=cause if cause is not None and _is_encodable(cause) else None,
            )

    async def __aenter__(self) -> Self:
        return self.__enter__()

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> bool:
        return self.__exit__(kind, error, trace)


def _describe_error(error: BaseException) -> str:
    """Describe a job's exception in a truncated string of valid Unicode, since its message may
    quote arbitrary record data.
    """
    if isinstance(error, asyncio.CancelledError) and not error.args:
        return "CancelledError: the job timed out, or its task was cancelled"
    try:
        text = f"{type(error).__name__}: {error}"
    except Exception:
        text = type(error).__name__
    return _storable(text)


def _is_encodable(error: BaseException) -> bool:
    """Return whether a traceback is valid Unicode; otherwise a log file drops the whole line."""
    try:
        "".join(format_exception(error)).encode()
    except UnicodeEncodeError:
        return False
    return True


def _describe_reason(reason: object) -> str:
    return _describe_error(reason) if isinstance(reason, BaseException) else _storable(str(reason))


def _storable(text: str) -> str:
    return text[:ERROR_CHARS_MAX].encode(errors="backslashreplace").decode()
