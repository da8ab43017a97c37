"""A job: a record that one worker holds exclusively."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from contextlib import suppress
from os import getpid
from time import monotonic
from types import TracebackType
from typing import Any, Self, TypeVar, overload

from ...common.dead_letters import ERROR_CHARS_MAX
from ..blocking.guarded_exit import guarded_exit
from ..errors import ClientUnusable, LeaseLost
from ..record import Record
from ..uptime import uptime_s
from .exchange import Report
from .shutdown import is_cancellation, is_from_stop_signal

T = TypeVar("T")

_log = logging.getLogger(__name__)

LONGEST_PAUSE_S = 300


class Job:
    """A `record` to process inside `with job` or `async with job`; a normal exit marks it as done.

    An exception in the block is logged and suppressed, and the record is redelivered to any free
    worker: after one second, then two, four …, five minutes at most. `attempt` counts from 1.
    `sys.exit` and a cancellation, as by a timeout, are not suppressed, but count as failures too.
    If the worker itself is being stopped, as by Ctrl-C, others get the record at once, and the
    attempt does not count.
    """

    __slots__ = (
        "_cancelled",
        "_end",
        "_exit_guard",
        "_pid",
        "_stream",
        "_taker",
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
        cancelled: Callable[[Job, BaseException], None] | None = None,
    ) -> None:
        """`end` is called with the job's outcome, on any thread; after a cancellation, `cancelled`
        is called instead, and decides the outcome. `stream` is for log messages.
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
        self.is_begun = False
        self.is_noted = False
        """True once the cluster knows the job's outcome."""
        self.taken_at = monotonic()
        self._end = end
        self._exit_guard: object = None
        self._pid = getpid()
        self._cancelled = cancelled
        self._taker: asyncio.Task[Any] | None = None
        """The task whose loop took the job."""
        self._stream = stream

    @overload
    def json(self, kind: type[T]) -> T: ...
    @overload
    def json(self, kind: object = ...) -> Any: ...
    def json(self, kind: Any = Any) -> Any:
        """Return `record.json(kind)`. Call it inside `with job`, so that bad JSON fails the job."""
        return self.record.json(kind)

    def said(self, kind: str, delay_s: int = 0, error: str = "") -> Report:
        assert self.record.offset is not None
        return Report(self.record.offset, self.lease, kind, delay_s * 1000, error)

    def __enter__(self) -> Self:
        """Begin the job. Raises LeaseLost if its lease has ended: another worker may have it."""
        if uptime_s() >= self.ends_at:
            raise LeaseLost(f"the lease of the job at offset {self.record.offset} has expired")
        self.is_begun = True
        return self

    @guarded_exit
    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> bool:
        if error is None:
            self._end(self, self.said("done"))
        elif self._pid != getpid():
            pass  # the child of a fork is ending; the job belongs to its parent
        elif isinstance(error, Exception):
            self._end(self, self._failure_report(error))
        elif is_from_stop_signal(error):
            self._end(self, self.said("returned"))
        elif is_cancellation(error) and self._cancelled is not None:
            self._cancelled(self, error)
        else:
            self._end(self, self._failure_report(error))
        self._exit_guard = None
        return isinstance(error, Exception) and self._pid == getpid()

    @property
    def _is_entered(self) -> bool:
        return self.is_begun

    def _exit_was_skipped(self, _: object) -> None:
        """Return a job whose outcome an interrupt has cost; its lease would be renewed for ever."""
        self._exit_guard = None
        if self.is_begun and self._pid == getpid():
            with suppress(ClientUnusable):
                self._end(self, self.said("returned"))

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
        return self.said("failed", min(2 ** min(self.attempt - 1, 16), LONGEST_PAUSE_S), reason)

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
    return text[:ERROR_CHARS_MAX].encode(errors="backslashreplace").decode()
