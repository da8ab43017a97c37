"""Asynchronous iterators over pages and records that survive errors and cancellation.

A generator that raises, or whose caller is cancelled, is finished, and from then on looks like one
that has yielded everything. These iterators end only at the end of their range, or when closed.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Callable, Iterator
from contextlib import suppress
from functools import partial
from types import TracebackType
from typing import Any, NoReturn, TypeVar

from ..errors import CuteError
from ..models.indexes import SearchPage
from ..models.log import LogPage
from ..models.streams import Page
from ..record import Record

T = TypeVar("T")


class _Generator(AsyncGenerator[T]):
    """Base class that implements the rest of the async generator protocol for subclasses that
    define `__anext__` and `aclose`.
    """

    async def asend(self, value: None, /) -> T:
        return await anext(self)

    async def athrow(self, kind: Any, error: Any = None, trace: Any = None, /) -> NoReturn:
        await self.aclose()
        raise kind if error is None else error


class ResumablePages(_Generator[T]):
    """An iterator over the pages of a reader.

    A page is fetched in a task of its own, so a caller that is cancelled leaves it to the next
    call. After a retryable error the next call resumes; any other error is raised by every call.
    """

    def __init__(self, resume: Callable[[], AsyncGenerator[T]]) -> None:
        """Wrap `resume`, a function that returns a new generator starting at the first page that
        has not been yielded yet.
        """
        self._resume = resume
        self._pages = resume()
        self._fetch: asyncio.Task[T | None] | None = None
        self._finalizer: _CancelWhenDropped | None = None
        self._waiters: list[asyncio.Future[None]] = []
        self._on_fetched = partial(_wake, self._waiters)  # no method: the task must not hold `self`
        self._failure: tuple[BaseException, TracebackType | None] | None = None
        self._is_closed = False

    async def __anext__(self) -> T:
        while not self._is_closed:
            if self._failure is not None:
                raise self._failure[0].with_traceback(self._failure[1])
            if self._fetch is None:
                self._fetch = asyncio.create_task(_next_page(self._pages))
                self._fetch.add_done_callback(self._on_fetched)
                self._finalizer = _CancelWhenDropped(self._fetch)
            if not self._fetch.done():
                self._waiters.append(waiter := asyncio.get_running_loop().create_future())
                try:
                    await waiter  # `asyncio.wait` costs a tail a quarter of its time per page
                finally:
                    self._waiters.remove(waiter)
                continue  # `aclose` or another caller may have come first
            fetch, self._fetch = self._fetch, None
            self._finalizer = None
            try:
                page = fetch.result()
            except BaseException as error:
                if fetch.cancelled() or (isinstance(error, CuteError) and error.retryable):
                    self._pages = self._resume()
                else:
                    self._failure = error, error.__traceback__
                raise
            if page is not None:
                return page
            self._is_closed = True
        raise StopAsyncIteration

    async def fetch_first_page(self) -> T:
        """Fetch the first page in the caller's own task, and end the iteration."""
        self._is_closed = True
        # No `finally`: an error ends the generator, and one that an interrupt has left in the
        # middle of a step refuses to be closed.
        page = await anext(self._pages)
        await self._pages.aclose()
        return page

    async def aclose(self) -> None:
        """End the iteration, also for a caller that is waiting."""
        self._is_closed = True
        if self._fetch is not None and self._fetch.cancel():
            await asyncio.wait([self._fetch])
        self._fetch = self._finalizer = None  # the task may have a page that no caller has taken
        await self._pages.aclose()


class _CancelWhenDropped:
    """The finalizer of an iterator that has a task.

    An iterator without one needs none: `fetch_first_page` may run on a calling thread, where a
    finalizer would swallow the exception of a signal handler.
    """

    def __init__(self, task: asyncio.Task[Any]) -> None:
        self._task = task

    def __del__(self) -> None:
        if not self._task.done():
            with suppress(RuntimeError):  # its loop is closed
                self._task.get_loop().call_soon_threadsafe(self._task.cancel)


async def _next_page[T](pages: AsyncGenerator[T]) -> T | None:
    return await anext(pages, None)


def _wake(waiters: list[asyncio.Future[None]], fetch: asyncio.Future[Any]) -> None:
    mark_retrieved(fetch)
    for waiter in waiters:
        if not waiter.done():
            waiter.set_result(None)


def mark_retrieved(task: asyncio.Future[Any]) -> None:
    """Keep asyncio from logging the error of a task whose result may never be asked for."""
    if not task.cancelled():
        task.exception()


class _RecordIterator(_Generator[Record]):
    def __init__(self, pages: AsyncGenerator[Page | SearchPage | LogPage]) -> None:
        self._pages = pages
        self._unread: Iterator[Record] = iter(())

    async def __anext__(self) -> Record:
        while True:
            for record in self._unread:
                return record
            page = await anext(self._pages)
            self._unread = iter([*self._unread, *page.records])  # another task may have added some

    async def aclose(self) -> None:
        self._unread = iter(())
        await self._pages.aclose()


def each_record(
    pages: AsyncGenerator[Page | SearchPage | LogPage],
) -> AsyncGenerator[Record]:
    """Return an iterator of the records of all pages, which resumes if `pages` does.

    Closing it closes `pages`.
    """
    return _RecordIterator(pages)
