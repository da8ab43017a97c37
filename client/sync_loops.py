"""Iterators, the consumer and the worker for code without asyncio."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Callable, Iterator
from contextlib import suppress
from datetime import timedelta
from functools import partial
from operator import attrgetter, length_hint
from types import TracebackType
from typing import Any, NamedTuple, Self

from .blocking.guarded_exit import guarded_exit
from .blocking.loop_thread import LoopThread
from .consumer.consumer import Consumer
from .errors import ClientUnusable
from .models.groups import TxReceipt
from .parameters.signatures import same_parameters_as
from .record import Record
from .work.job import Job
from .work.runner import Runner
from .work.worker import Worker


class _Pages(NamedTuple):
    """An asynchronous iterator of pages, and the thread on which it runs."""

    thread: LoopThread
    source: AsyncGenerator[Any]


class SyncIterator[T]:
    """An iterator that any thread may close: a loop over it ends, also one that is waiting.

    After an interrupt or a retryable error it resumes where it was. Any other error is raised again
    by each later call.
    """

    def __init__(self, pages: _Pages, items: Callable[[Any], list[T]]) -> None:
        """`items` returns the items of a page."""
        self._pages = pages
        self._items = items
        self._unread: Iterator[T] = iter(())
        self._fetching = asyncio.Lock()
        self._is_closed = False

    def __iter__(self) -> Iterator[T]:
        return self

    def __next__(self) -> T:
        while not self._is_closed:
            # Not `next`: a signal handler may raise after any call, and would lose the item.
            for item in self._unread:
                return item
            if not self._pages.thread.run(self._fetch()):
                self._is_closed = True
        raise StopIteration

    async def _fetch(self) -> bool:
        """Fetch the next page into the buffer unless it still has items; return False at the end.

        The items are buffered rather than returned, so that an interrupted caller does not lose
        them.
        """
        async with self._fetching:
            if not length_hint(self._unread):
                if (page := await anext(self._pages.source, None)) is None:
                    return False
                self._unread = iter(self._items(page))
                if self._is_closed:  # by another thread, meanwhile
                    self._unread = iter(())
        return True

    def close(self) -> None:
        """End the iteration; a second call does nothing."""
        self._is_closed, self._unread = True, iter(())
        self._pages.thread.submit(self._pages.source.aclose())


def each_page[T](thread: LoopThread, pages: AsyncGenerator[T]) -> SyncIterator[T]:
    return SyncIterator(_Pages(thread, pages), lambda page: [page])


def each_record(thread: LoopThread, pages: AsyncGenerator[Any]) -> SyncIterator[Record]:
    return SyncIterator(_Pages(thread, pages), attrgetter("records"))


class _SyncLoop[T]:
    """Base class that provides blocking `with` and `for` over an asynchronous consumer or worker,
    which runs on the client's thread.
    """

    def __init__(
        self, thread: LoopThread, source: Consumer | Worker, take: Callable[[], T | None]
    ) -> None:
        """`take` is the source's method that returns a ready item; any thread may call it."""
        self._thread = thread
        self._source = source
        self._take = take
        self._is_entered = False
        self._exit_guard: object = None

    def __enter__(self) -> Self:
        try:
            self._thread.run(self._enter())
        except BaseException:
            self._exit_was_skipped(None)
            raise
        return self

    @guarded_exit
    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        if not self._thread.is_inherited:  # the child of a fork leaves the lease to its parent
            self._thread.run(self._exit(error))
        self._exit_guard = None

    def _exit_was_skipped(self, _: object) -> None:
        """Leave the source if an interrupt has left it entered, and renewing leases for ever."""
        self._exit_guard = None
        if self._thread.is_running:
            self._thread.submit(self._exit(KeyboardInterrupt()))

    async def _enter(self) -> None:
        await self._source.__aenter__()
        self._is_entered = True

    async def _exit(self, error: BaseException | None) -> None:
        if self._is_entered:
            self._is_entered = False
            kind = None if error is None else type(error)
            await self._source.__aexit__(kind, error, error.__traceback__ if error else None)

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> T:
        # After the client is closed nothing is handed out, even if it is ready: `run` raises.
        while self._thread.is_closed or (item := self._take()) is None:
            if not self._thread.run(self._source.fetch()):
                raise StopIteration
        return item

    @property
    def is_stopped(self) -> bool:
        """True once `stop` was called, or a loop with `until_empty` has reached its end."""
        return self._source.is_stopped

    @property
    def is_exhausted(self) -> bool:
        """True only if `until_empty` has ended the loop, and not `stop`, a signal or an error."""
        return self._source.is_exhausted

    def stop(self) -> None:
        """End every loop over this object when it asks for its next item, or while it waits.

        Safe to call from any thread, and from a signal handler. A standby consumer waits five more
        seconds for the lease; entering its block then raises LeaseLost.
        """
        self._source.is_stopped = True
        with suppress(ClientUnusable):  # the loops have ended with the client
            self._thread.call_later(0, self._source.stop)


class SyncConsumer(_SyncLoop[Record]):
    """A `Consumer` for ordinary `with` and `for`, made by `Client.consume`.

    The client's own thread renews the lease and sends the commits, however long a record takes.
    """

    def __init__(self, thread: LoopThread, consumer: Consumer) -> None:
        super().__init__(thread, consumer, consumer.take)
        self._consumer = consumer

    @same_parameters_as(Consumer.batch)
    def batch(self, size: int = 500, *, timeout: float | None = None) -> list[Record]:
        # Records are taken on this thread, so that an interrupted wait loses none.
        while True:  # the lease may run out between the two steps
            self._thread.run(self._consumer._wait_for_batch(size, timeout))
            records = self._consumer._take_batch(size)
            if records or timeout is not None or self.is_stopped:
                return records

    @same_parameters_as(Consumer.transact)
    def transact(self, *args: Any, **options: Any) -> TxReceipt:
        return self._thread.run(self._consumer.transact(*args, **options))


class SyncWorker(_SyncLoop[Job]):
    """A `Worker` for ordinary `with` and `for`, made by `Client.work`.

    Several threads may loop over it at once. The client's own thread renews the leases of its jobs,
    however long they take.
    """

    def __init__(self, thread: LoopThread, worker: Worker) -> None:
        super().__init__(thread, worker, worker.take)
        self._worker = worker

    def run(
        self,
        handler: Callable[[Job], object],
        *,
        threads: int = 1,
        time_limit: float | timedelta | None = None,
        grace: float | timedelta = 25.0,
    ) -> None:
        """Call `handler(job)` inside `with job` on `threads` new threads, until the worker stops.

        `stop` and `until_empty` stop it. So do SIGTERM and Ctrl-C if this is the main thread; their
        previous handlers are restored afterwards. Running jobs then get `grace` seconds, or until
        the next Ctrl-C. Those that take longer are released, and the attempt does not count. If a
        signal stops a worker with `until_empty` early, the call then raises SystemExit with the
        code 128 plus the signal's number. After `stop` it returns, and `is_exhausted` is false.

        A job that exceeds `time_limit` seconds fails, and stops the worker in the same way. The
        call then raises TimeoutError, with the stack of the job's thread. If other handlers were
        stuck too, a job on its last attempt does not fail, but runs again alone after `ttl`. The
        call also raises the errors of the loop, and a handler's SystemExit.

        Afterwards leave the worker's block and end the process: Python cannot end a thread, so a
        handler may still be running when its job is redelivered. After a TimeoutError use
        `os._exit`, because a normal exit waits for the thread pools and child processes in which
        the handler may hang.
        """
        runner = Runner(self, handler, threads, time_limit, grace)
        runner.run()
        if runner.stop_signal and self._worker._until_empty and not self.is_exhausted:
            raise SystemExit(128 + runner.stop_signal)

    def _always_prefetch(self) -> None:
        self._worker._always_prefetches = True

    def _expect_jobs_of(self, seconds: float) -> None:
        self._worker._suspects.expect_jobs_of(seconds)

    def _let_expire(self, job: Job) -> None:
        with suppress(ClientUnusable):  # a closed client renews nothing
            self._thread.call_later(0, partial(self._worker._let_expire, job))

    @same_parameters_as(Worker.transact)
    def transact(self, *args: Any, **options: Any) -> TxReceipt:
        return self._thread.run(self._worker.transact(*args, **options))
