"""Futures for threads without an event loop, as cheap to make as asyncio's."""

from __future__ import annotations

import concurrent.futures
import logging
import os
import sys
from typing import Any, Final, TypeVar

from ..errors import CuteError
from ..native import Deliver, deliver_directly, deliver_here, original

_log = logging.getLogger("cute_logger.client.producer.sent_future")  # the released name

T = TypeVar("T")

_OPEN: Final = object()
_lock = original("threading", "Lock")()
"""A lock held briefly where setting an outcome can race with the future's first reader."""


class SentFuture(concurrent.futures.Future[T]):
    """The future of sent records. It cannot be cancelled: they are already queued or in flight.

    A `Future`'s lock and two lists take longer to make than a record takes to send. So they are
    made only when a caller waits or adds a callback, which for most records is never.
    """

    _outcome: Any = _OPEN
    _deliver: Deliver | None = None
    """The function that runs callbacks for the thread that first waited on this future or added a
    callback; None until the deferred `Future.__init__` has run.
    """
    _log_traceback = True
    """True until the outcome is inspected, like the attribute of asyncio's futures."""

    def __init__(self) -> None:
        pass

    def __getattr__(self, name: str) -> Any:
        """Run the deferred `Future.__init__` on first access to an attribute that it sets."""
        with _lock:
            is_new, is_done = self._deliver is None, self._outcome is not _OPEN
            if is_new:
                super().__init__()
                self._deliver = deliver_directly if is_done else deliver_here()
        if is_new and is_done:
            self._notify()
        return self.__getattribute__(name)

    def set_result(self, result: Any) -> None:
        with _lock:
            self._outcome = result
            deliver = self._deliver
        if deliver is not None:
            try:
                deliver(self._notify)
            except (SystemExit, KeyboardInterrupt):  # they would end the client's thread
                _log.exception("a future's callback tried to exit; only the main thread can")

    def set_exception(self, exception: BaseException | None) -> None:
        self.set_result(exception)

    def _notify(self) -> None:
        """Wake the waiting threads, and call the callbacks."""
        if isinstance(self._outcome, CuteError):
            super().set_exception(self._outcome)
        else:
            super().set_result(self._outcome)

    def done(self) -> bool:
        return self._outcome is not _OPEN

    def cancel(self) -> bool:
        return False

    def result(self, timeout: float | None = None) -> T:
        failure = self.exception(timeout)
        if failure is not None:
            raise failure
        outcome: T = self._outcome
        return outcome

    def exception(self, timeout: float | None = None) -> BaseException | None:
        if self._outcome is _OPEN:
            super().exception(timeout)
        self._log_traceback = False
        return self._outcome if isinstance(self._outcome, CuteError) else None


if sys.platform != "win32":
    os.register_at_fork(
        before=_lock.acquire, after_in_parent=_lock.release, after_in_child=_lock.release
    )
