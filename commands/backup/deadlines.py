"""Deadlines for the blocking calls of a storage library.

Each call runs in a daemon thread, so that its caller can give up and the process can exit. For S3,
`s3_session.py` limits each request's time without progress. Other libraries hide their progress, so
`Connection` limits the whole call, and doubles the limit at each retry.
"""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import Future, wait
from contextlib import contextmanager, nullcontext, suppress
from contextvars import ContextVar
from math import inf
from typing import Any

CALL_S = 30.0
"""First time limit of a call whose progress is hidden."""
CALL_S_MAX = 3600.0
"""Time limit from which such a call is not retried."""
UPLOAD_S_MAX = 120.0
"""Time limit from which an upload is not retried. Uploads get extra time for their known size."""
SHUTDOWN_S = 10.0
"""Time without progress after which a process that is stopping abandons a call."""
SLOWEST_BYTES_PER_S = 16 << 10
"""Rate at which bytes are assumed to move while their progress is hidden."""
POLL_S = 0.25
WARNING_S = 60.0
"""Shortest time between two warnings about retries."""


logger = logging.getLogger(__name__)


class Stalled(Exception):
    """A call made no progress. It is no TimeoutError, which the libraries would retry."""

    def __init__(self, seconds: float) -> None:
        super().__init__(f"timed out after {seconds:.0f} s without progress")


class Abandoned(Exception):
    """Nobody waits for the call's result any more."""


class Call:
    """The state that a call in flight shares with the thread that waits for it."""

    def __init__(self, watchdog: Watchdog) -> None:
        self.watchdog = watchdog
        self.progress_at = time.monotonic()
        self.hidden_bytes = 0
        """Bytes that may still be moving where their progress cannot be seen."""
        self.stalled_s = 0.0
        """Time lost in stalled requests since the last response."""
        self.is_abandoned = False


current_call = ContextVar[Call]("current_call")
"""The call of this thread. The tasks that fsspec starts for it inherit the value."""


class Watchdog:
    """Waits for the calls of one user of a location.

    With `is_shutdown`, a call may stall only for about `SHUTDOWN_S`, and is not retried. With
    `caller_retries`, a stalled request to S3 fails sooner.
    """

    def __init__(
        self,
        warn: Callable[[str], None] = logger.warning,
        *,
        is_shutdown: bool = False,
        caller_retries: bool = False,
    ) -> None:
        self.is_shutdown = is_shutdown
        self.caller_retries = caller_retries
        self._warn = warn
        self._warn_at = 0.0
        self._cancelled = threading.Event()

    def cancel(self) -> None:
        """Make the calls in flight, and all later ones, raise Abandoned."""
        self._cancelled.set()

    def report_retry(self, reason: Stalled | str) -> None:
        if time.monotonic() >= self._warn_at:
            self._warn_at = time.monotonic() + WARNING_S
            self._warn(f"a request to the location {reason}; retrying")

    def pause(self, seconds: float) -> None:
        """Wait before a retry, unless the calls are cancelled."""
        self._cancelled.wait(seconds)

    def run[T](self, function: Callable[[], T], limit_s: float, hidden_bytes: int = 0) -> T:
        """Return the function's result. Raises its errors, Stalled and Abandoned."""
        if self._cancelled.is_set():
            raise Abandoned
        call = Call(self)
        call.hidden_bytes = hidden_bytes
        result = Future[T]()

        def resolve() -> None:
            current_call.set(call)
            try:
                result.set_result(function())
            except BaseException as error:
                result.set_exception(error)

        threading.Thread(target=resolve, name="cute-location", daemon=True).start()
        try:
            while not wait([result], POLL_S).done:
                self._check(call, limit_s)
        finally:
            call.is_abandoned = True
        return result.result()

    def _check(self, call: Call, limit_s: float) -> None:
        if self._cancelled.is_set():
            raise Abandoned
        transfer_s = call.hidden_bytes / SLOWEST_BYTES_PER_S
        if self.is_shutdown:
            limit_s = SHUTDOWN_S
            transfer_s = min(transfer_s, SHUTDOWN_S)
        idle_s = time.monotonic() - call.progress_at
        if idle_s >= limit_s + transfer_s:
            raise Stalled(idle_s)


class Connection:
    """A file system of fsspec, which `connect` replaces after a stall or a lost connection."""

    def __init__(
        self, system: Any, connect: Callable[[], Any], root: str, *, has_deadlines: bool
    ) -> None:
        self.has_deadlines = has_deadlines
        """True if the system limits and retries its requests itself."""
        self._system = system
        self._connect = connect
        self._root = root
        self._has_one_socket = hasattr(system, "ftp")
        """True for FTP and SFTP, whose clients must not be used by two threads at once."""
        self._exclusive = threading.Lock() if self._has_one_socket else nullcontext()
        self._upload_sizes = list[int]()
        """Sizes of the uploads in flight, which share the link."""
        self._longest_s = 0.0
        """Longest successful call without uploads, so that a slow link is discovered only once."""

    def reset(self) -> None:
        """Have the next call connect again."""
        system, self._system = self._system, None
        if self._has_one_socket and system is not None:
            # Closing keeps an abandoned write from continuing. It can block on that write.
            client = getattr(system, "client", system.ftp)
            threading.Thread(target=client.close, name="cute-location", daemon=True).start()

    def run[T](self, operation: Callable[[Any], T], watchdog: Watchdog, sent_bytes: int = 0) -> T:
        """Call `operation` with the system. It may be repeated while an earlier attempt runs."""
        if self.has_deadlines:
            return self._attempt(operation, watchdog, inf)
        with self._exclusive, self._uploading(sent_bytes):
            limit_s = CALL_S if sent_bytes else max(CALL_S, 2 * self._longest_s)
            limit_s_max = UPLOAD_S_MAX if sent_bytes else CALL_S_MAX
            while True:
                try:
                    return self._attempt(operation, watchdog, limit_s)
                except Stalled, TimeoutError:
                    if watchdog.is_shutdown or limit_s >= limit_s_max:
                        raise
                    watchdog.report_retry(Stalled(limit_s))
                # A longer limit helps only if the server responds at all.
                self._attempt(self._probe, watchdog, 2 * CALL_S)
                limit_s *= 2

    @contextmanager
    def _uploading(self, size: int) -> Iterator[None]:
        self._upload_sizes.append(size)
        try:
            yield
        finally:
            self._upload_sizes.remove(size)

    def _probe(self, system: Any) -> None:
        with suppress(FileNotFoundError, PermissionError):
            system.info(self._root)

    def _attempt[T](self, operation: Callable[[Any], T], watchdog: Watchdog, limit_s: float) -> T:
        if (system := self._system) is None:
            system = self._system = watchdog.run(self._connect, 2 * CALL_S)
        began = time.monotonic()
        try:
            result = watchdog.run(lambda: operation(system), limit_s, sum(self._upload_sizes))
        except Stalled, Abandoned, TimeoutError, ConnectionError, EOFError:
            if not self.has_deadlines and self._system is system:
                self.reset()
            raise
        if not any(self._upload_sizes):
            self._longest_s = max(self._longest_s, time.monotonic() - began)
        return result
