"""An event loop on a thread of its own, for callers without asyncio."""

from __future__ import annotations

import asyncio
import concurrent.futures
import sys
import threading
from collections.abc import AsyncGenerator, Callable, Coroutine, Generator, Iterator
from contextlib import closing, suppress
from typing import Any, Generic, TypeVar, TypeVarTuple

from .errors import ClientUnusable, OutcomeUnknown
from .models.indexes import SearchPage
from .models.log import LogPage
from .models.streams import Page
from .record import Record

T = TypeVar("T")
P = TypeVar("P", bound=Page | SearchPage | LogPage)
Ts = TypeVarTuple("Ts")

ENDING_S = 3.0
"""Time that calls get to notice that their client was closed, before they are cancelled."""

_CLOSED = "the client is closed, or this operation was started before a fork"


class _Loop(asyncio.SelectorEventLoop):
    """An event loop that can resolve names at interpreter exit, when executors take no work."""

    def run_in_executor(
        self,
        executor: concurrent.futures.Executor | None,
        func: Callable[[*Ts], T],
        *args: *Ts,
    ) -> asyncio.Future[T]:
        try:
            return super().run_in_executor(executor, func, *args)
        except RuntimeError:
            if threading.main_thread().is_alive():
                raise
        done: asyncio.Future[T] = self.create_future()
        try:
            done.set_result(func(*args))
        except Exception as error:
            done.set_exception(error)
        return done


class LoopThread:
    """An event loop whose thread starts with the first work; any thread may submit work.

    It owns the loop and its thread. After `stop` it accepts no more work, and all pending work
    completes or is cancelled.
    """

    def __init__(self, client: object) -> None:
        """Keep a reference to `client`, the object that the loop works for.

        The child of a fork has no such thread, but must keep what the thread refers to in memory:
        connections that are collected in the child are removed from the parent's loop too.
        """
        self._client = client
        self._lock = threading.RLock()  # reentrant: a signal handler may call the client
        self._thread: threading.Thread | None = None
        self._is_closed = False
        self._loop: _Loop

    @property
    def is_closed(self) -> bool:
        return self._is_closed

    def leave_to_parent(self) -> None:
        """Refuse further work in the child of a fork, where the thread does not exist."""
        self._lock = threading.RLock()
        self._is_closed = True

    @property
    def is_running(self) -> bool:
        return self._thread is not None and not self._is_closed

    @property
    def is_current(self) -> bool:
        """True if the caller runs on the loop's thread."""
        return threading.current_thread() is self._thread

    def run(self, work: Coroutine[Any, Any, T]) -> T:
        """Run `work` on the loop and return its result. An interrupt in this thread cancels it.

        Raises ClientUnusable after `stop`, and on the loop's own thread, where it would deadlock.
        """
        if self.is_current:
            work.close()
            raise ClientUnusable(
                "a future's callback runs on the client's own thread, where a blocking call would "
                "deadlock: call the client from another thread"
            )
        future = self.submit(work)
        try:
            return future.result()
        except concurrent.futures.CancelledError as error:
            raise OutcomeUnknown("the client was closed before a response arrived") from error
        except BaseException:
            future.cancel()
            raise

    def submit(self, work: Coroutine[Any, Any, T]) -> concurrent.futures.Future[T]:
        """Schedule `work` on the loop. Raises ClientUnusable after `stop`."""
        with self._lock:
            if self._is_closed:
                work.close()
                raise ClientUnusable(_CLOSED)
            return asyncio.run_coroutine_threadsafe(work, self._begun())

    def call_later(self, seconds: float, callback: Callable[[], object]) -> None:
        """Schedule `callback` on the loop. Raises ClientUnusable after `stop`."""
        with self._lock:
            if self._is_closed:
                raise ClientUnusable(_CLOSED)
            loop = self._begun()
            loop.call_soon_threadsafe(loop.call_later, seconds, callback)

    def _begun(self) -> _Loop:
        if self._thread is None:
            self._loop = _Loop()
            self._thread = threading.Thread(target=self._serve, name="cute-client", daemon=True)
            self._thread.start()
        return self._loop

    def _serve(self) -> None:
        try:
            self._loop.run_forever()
        finally:
            self._loop.run_until_complete(self._loop.shutdown_asyncgens())
            self._loop.close()

    def stop(self, last: Callable[[], Coroutine[Any, Any, None]]) -> None:
        """Take no more work, run `last`, which must end the pending work, and end the thread."""
        with self._lock:
            if not self._is_closed and self._thread is not None:
                asyncio.run_coroutine_threadsafe(self._end(last), self._loop)
            self._is_closed = True
        # A `__del__` may get here while Python shuts down, when the thread runs no more: since
        # 3.13 a join then waits forever.
        if self._thread is not None and not self.is_current and not sys.is_finalizing():
            self._thread.join()

    async def _end(self, last: Callable[[], Coroutine[Any, Any, None]]) -> None:
        try:
            others = _others()
            await last()
            others |= _others()
            if others:
                _, late = await asyncio.wait(others, timeout=ENDING_S)
                for task in late:
                    task.cancel()
                # Collect all results: their callers get a "client is closed" error instead.
                await asyncio.gather(*others, return_exceptions=True)
        finally:
            self._loop.stop()


def _others() -> set[asyncio.Task[Any]]:
    return {task for task in asyncio.all_tasks() if task is not asyncio.current_task()}


class _Pages(Generic[P]):
    """An asynchronous generator of pages as an iterator, with one thread switch per page."""

    def __init__(self, thread: LoopThread, pages: AsyncGenerator[P, None]) -> None:
        self.unread: list[Record] = []
        """The newest page's records, which `close` clears to end a loop over them."""
        self._thread = thread
        self._pages = pages
        self._waiting: asyncio.Task[Any] | None = None
        self._is_closed = False

    def __iter__(self) -> Iterator[P]:
        while True:
            try:
                page = self._thread.run(self._next())
            except StopAsyncIteration:
                return
            yield page

    async def _next(self) -> P:
        if self._is_closed:
            raise StopAsyncIteration
        self._waiting = asyncio.current_task()
        try:
            return await anext(self._pages)
        except asyncio.CancelledError:
            if self._is_closed:
                raise StopAsyncIteration from None
            raise
        finally:
            self._waiting = None

    def close(self) -> None:
        self.unread.clear()
        with suppress(ClientUnusable):  # then it has ended with its client
            self._thread.submit(self._close())

    async def _close(self) -> None:
        self._is_closed = True
        if self._waiting is not None:
            self._waiting.cancel()
            await asyncio.wait({self._waiting})
        await self._pages.aclose()


class SyncIterator(Generic[T]):
    """An iterator that any thread may close: a loop over it ends, also one that is waiting."""

    def __init__(self, pages: _Pages[Any], items: Generator[T, None, None]) -> None:
        self._pages = pages
        self._items = items

    def __iter__(self) -> Iterator[T]:
        return self._items

    def __next__(self) -> T:
        return next(self._items)

    def close(self) -> None:
        """End the iteration; a second call does nothing."""
        self._pages.close()


def each_page(thread: LoopThread, pages: AsyncGenerator[P, None]) -> SyncIterator[P]:
    taken = _Pages(thread, pages)

    def items() -> Generator[P, None, None]:
        with closing(taken):
            yield from taken

    return SyncIterator(taken, items())


def each_record(
    thread: LoopThread, pages: AsyncGenerator[Page | SearchPage | LogPage, None]
) -> SyncIterator[Record]:
    taken: _Pages[Any] = _Pages(thread, pages)

    def items() -> Generator[Record, None, None]:
        with closing(taken):
            for page in taken:
                taken.unread = page.records
                yield from taken.unread

    return SyncIterator(taken, items())
