"""A client's lifetime: on one event loop, until it is closed."""

from __future__ import annotations

import asyncio
from collections.abc import Generator
from contextlib import suppress
from types import coroutine

from ...errors import ClientUnusable
from ...host.forks import notice_fork
from ...host.native import thread_id


@coroutine
def _suspend() -> Generator[None]:
    yield


class BackgroundLoop:
    """Base of an event loop on the client's own thread, where no timer may outlast its requests.

    A thread that wakes while its process forks without Python's hooks waits for the interpreter
    lock, and the child then hangs on that lock. Other loops keep their timers for the next request.
    """


class Lifetime:
    def __init__(self) -> None:
        self.loop: asyncio.AbstractEventLoop | None = None
        """The first event loop that the client was used on, which owns its connections."""
        self.calling_thread: int | None = None
        """Id of the one thread whose current call did not start on the loop, if there is one."""
        self._end = asyncio.Event()

    def is_off_loop(self) -> bool:
        """Return whether the running call is still on the thread that made it."""
        return self.calling_thread is not None and self.calling_thread == thread_id()

    async def switch_to_loop(self) -> None:
        """Continue on the event loop. Raises ClientUnusable if that takes no more work."""
        if self.is_off_loop():
            await _suspend()
            self.check_loop()

    def check_loop(self) -> asyncio.AbstractEventLoop:
        """Return the running event loop. Raises ClientUnusable if it is not the client's."""
        notice_fork()
        try:
            loop = asyncio.get_running_loop()
        except RuntimeError:
            raise ClientUnusable(
                "no running event loop: AsyncClient needs asyncio. "
                "Under trio, call a Client through trio.to_thread.run_sync"
            ) from None
        if self.loop is None:
            self.loop = loop
        elif self.loop is not loop:
            raise ClientUnusable(
                "this client was used on another event loop, or before a fork: "
                "each asyncio.run and each process needs a client of its own. "
                "Async views of Flask, or of Django under WSGI, get a new loop for each request: "
                "use Client there"
            )
        return loop

    async def sleep(self, seconds: float) -> None:
        """Wait, but no longer than until the client is closed."""
        await self.switch_to_loop()
        with suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                await self._end.wait()

    def end(self) -> None:
        self._end.set()

    @property
    def is_over(self) -> bool:
        return self._end.is_set()
