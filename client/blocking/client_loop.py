"""The event loop of a `Client`: it keeps working under gevent, and while Python exits."""

from __future__ import annotations

import asyncio
import concurrent.futures
import errno
import selectors
import socket
from collections.abc import Callable
from contextlib import suppress
from typing import Any

from ..host.native import EndingThreads, start_thread, unpatched_attribute
from ..transport.links.lifetime import BackgroundLoop

HELPER_THREADS_MAX = 8
"""Maximum number of threads that resolve names and compress at once."""


class ClientLoop(asyncio.SelectorEventLoop, BackgroundLoop):
    _selector: selectors.BaseSelector
    _ssock: socket.socket
    _csock: socket.socket
    is_unreachable = False
    """True if the program has closed the descriptor that wakes the loop."""

    def __init__(self) -> None:
        super().__init__(_new_selector())
        self._helper_threads = asyncio.Semaphore(HELPER_THREADS_MAX)
        self.finished_helpers = EndingThreads()

    def _make_self_pipe(self) -> None:
        """Make the loop's wake-up sockets; gevent's would belong to the creating thread's hub."""
        super()._make_self_pipe()  # type: ignore[misc]
        kind = unpatched_attribute("socket", "socket")
        if kind is not socket.socket:
            self._ssock = kind(fileno=self._ssock.detach())
            self._csock = kind(fileno=self._csock.detach())
            self._ssock.setblocking(False)
            self._csock.setblocking(False)

    def _write_to_self(self) -> None:
        """Wake the loop. asyncio's method would also swallow a signal handler's TimeoutError."""
        try:
            if (wake := self._csock) is not None:
                wake.send(b"\0")
        except OSError as error:  # the socket is full, or the loop is closed
            if error.errno is None or isinstance(error, TimeoutError):
                raise
            if error.errno in (errno.EBADF, errno.ENOTSOCK) and wake.fileno() >= 0:
                self.is_unreachable = True

    def renew_selector(self) -> None:
        """Move the open sockets to a new selector, in case the old one is broken."""
        old, self._selector = self._selector, _new_selector()
        for key in (old.get_map() or {}).values():
            with suppress(OSError, ValueError):
                self._selector.register(key.fileobj, key.events, key.data)
        with suppress(OSError):
            old.close()

    async def getaddrinfo(self, host: Any, port: Any, **options: int) -> Any:
        resolve = unpatched_attribute("socket", "getaddrinfo")
        return await self.run_in_executor(None, lambda: resolve(host, port, **options))

    def run_in_executor[T, *Ts](
        self,
        executor: concurrent.futures.Executor | None,
        func: Callable[[*Ts], T],
        *args: *Ts,
    ) -> asyncio.Future[T]:
        return self.create_task(self._run_in_thread(lambda: func(*args)))

    async def _run_in_thread[T](self, func: Callable[[], T]) -> T:
        """Run `func` on a new real thread.

        An executor's threads would be greenlets under gevent, it takes no work while Python exits,
        and its import at first use is not safe during a fork.
        """
        done: asyncio.Future[T] = self.create_future()

        def run() -> None:
            outcome = _call_capturing_error(func)
            with suppress(RuntimeError):  # the loop is closed
                self.call_soon_threadsafe(_resolve, done, *outcome)

        async with self._helper_threads:
            try:
                thread = start_thread(run)
            except RuntimeError:  # no thread is available, as while Python exits
                thread = None
                run()
            try:
                return await done
            finally:
                if not done.cancelled():  # an abandoned resolver may block for seconds
                    self.finished_helpers.add(thread)


def _new_selector() -> selectors.BaseSelector:
    selector: selectors.BaseSelector = unpatched_attribute("selectors", "DefaultSelector")()
    return selector


def _call_capturing_error[T](func: Callable[[], T]) -> tuple[T | None, Exception | None]:
    try:
        return func(), None
    except Exception as error:
        return None, error


def _resolve(future: asyncio.Future[Any], result: object, error: Exception | None) -> None:
    if future.cancelled():
        return
    if error is None:
        future.set_result(result)
    else:
        future.set_exception(error)
