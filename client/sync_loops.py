"""The consumer and the worker for code without asyncio."""

from __future__ import annotations

from collections.abc import Callable
from types import TracebackType
from typing import Any, Generic, Self, TypeVar

from .consumer.consumer import Consumer
from .loop_thread import LoopThread
from .models.groups import TxReceipt
from .record import Record
from .signatures import takes_as
from .work.job import Job
from .work.worker import Worker

T = TypeVar("T")


class _SyncLoop(Generic[T]):
    """An ordinary `with` and `for` over a `source` that runs on the client's thread."""

    def __init__(
        self, thread: LoopThread, source: Consumer | Worker, take: Callable[[], T | None]
    ) -> None:
        """`take` is the source's method that returns a ready item; any thread may call it."""
        self._thread = thread
        self._source = source
        self._take = take

    def __enter__(self) -> Self:
        self._thread.run(self._source.__aenter__())
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        if not self._thread.is_inherited:  # the child of a fork leaves the lease to its parent
            self._thread.run(self._source.__aexit__(kind, error, trace))

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> T:
        # After the client is closed nothing is handed out, even if it is ready: `run` raises.
        while self._thread.is_closed or (item := self._take()) is None:
            if not self._thread.run(self._source.fetch()):
                raise StopIteration
        return item

    def stop(self) -> None:
        """End every loop over this object when it asks for its next item, or while it waits.

        Safe to call from any thread, and from a signal handler.
        """
        self._source.is_stopped = True
        if not self._thread.is_inherited:
            self._thread.call_later(0, self._source.stop)


class SyncConsumer(_SyncLoop[Record]):
    """A `Consumer` for ordinary `with` and `for`, made by `Client.consume`.

    The client's own thread renews the lease and sends the commits, however long a record takes.
    """

    def __init__(self, thread: LoopThread, consumer: Consumer) -> None:
        super().__init__(thread, consumer, consumer.take)
        self._consumer = consumer

    @takes_as(Consumer.transact)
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

    @takes_as(Worker.transact)
    def transact(self, *args: Any, **options: Any) -> TxReceipt:
        return self._thread.run(self._worker.transact(*args, **options))
