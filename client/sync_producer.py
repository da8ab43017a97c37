"""The batching producer for code without asyncio."""

from __future__ import annotations

import sys
import weakref
from collections import deque
from collections.abc import Callable, Iterable, Mapping, MutableSet
from contextlib import suppress
from datetime import datetime, timedelta
from functools import partial
from types import TracebackType
from typing import Self, TypeAlias

from msgspec import UNSET, UnsetType

from .blocking.loop_thread import LoopThread
from .blocking.process_end import process_end
from .blocking.sent_future import SentFuture
from .errors import ClientUnusable
from .host.forks import notice_fork, same_process
from .producer.bulk import Bulk, listed_values
from .producer.producer import BatchingProducer, BlockExit, sized_row
from .protocol.batches import BARE_ROW_BYTES, RecordRow, row_size, to_row
from .record import Data, Record, build_record

_Handed: TypeAlias = tuple[RecordRow | bytes, int, SentFuture[int]]
"""A record with its size and its future."""


class SyncProducer:
    """A `BatchingProducer` for code without asyncio, made by `Client.producer`.

    Leaving `with` sends every accepted record, and raises the first failure whose future was never
    inspected. A script that ends without closing the producer sends what is left, for 10 s at most,
    and logs how many records are not known to be written. Futures are those of
    `concurrent.futures`. A producer that is no longer referenced sends its records, logs the
    failures that were never inspected, and closes itself; closing the client raises the first.

    Records linger in the calling thread and go to the event loop many at a time, because a thread
    switch costs more than all the rest.
    """

    def __init__(
        self,
        make: Callable[[], tuple[LoopThread, BatchingProducer]],
        registry: MutableSet[SyncProducer],
    ) -> None:
        """Create the producer by calling `make`, and add it to the client's weak set `registry`.

        `make` is called again in a forked child; records buffered before the fork are sent by the
        parent.
        """
        self._make = make
        self._registry = registry
        self._is_closed = False
        self.begin()
        registry.add(self)

    def begin(self) -> None:
        """Start with an empty buffer; the client calls this in the child of a fork."""
        self._thread, self._producer = self._make()
        self._handed: deque[_Handed] = deque()
        """Records that the event loop has not taken yet."""
        self._handed_bytes = 0
        """Size of `_handed`. An interrupt may leave it off by a record, until it is empty."""
        self._last_taken: Callable[[], SentFuture[int] | None] = lambda: None
        self._round = 0
        """Number of times that the event loop has begun to empty `_handed`."""
        self._lingering_round = self._urgent_round = -1
        """The last rounds whose end is known to be scheduled: after `linger_ms`, and at once."""
        self._batch_bytes = self._producer.config.batch_bytes
        self._linger_s = self._producer.config.linger_ms / 1000
        self._close_when_dropped()

    def _close_when_dropped(self) -> None:
        weakref.finalize(
            self, _close_dropped, self._thread, self._producer, self._make
        ).atexit = False

    def _resume_after_drop(self) -> None:
        """Undo the drop for a `__del__` that still uses this producer; runs on the event loop.

        The garbage collector runs the finalizers of weak references before those methods.
        """
        if self._producer._is_closed:  # its records have their outcomes, so the order is kept
            _, self._producer = self._make()
        self._registry.add(self)
        self._producer._is_dropped = False
        self._close_when_dropped()

    def send(
        self,
        value: Record | Data | UnsetType | None = UNSET,
        *,
        json: object = UNSET,
        key: Data | None = None,
        headers: Mapping[str, str] | None = None,
        timestamp: int | str | datetime | None = None,
        delay: float | timedelta | None = None,
    ) -> SentFuture[int]:
        """Accept one record and return the future of its offset; wait while the buffer is full.

        `json` and `delay` are as in `produce`. Raises TypeError or ValueError for a record that
        cannot be sent, RuntimeError when closed.
        """
        if (
            type(value) is bytes
            and json is UNSET
            and key is None
            and headers is None
            and timestamp is None
            and delay is None
        ):
            row: RecordRow | bytes = value
            size = len(value) + BARE_ROW_BYTES
        else:
            row, size = sized_row(value, json, key, headers, timestamp, delay)
        producer = self._producer
        if producer._is_closed and not producer._is_dropped and not self._thread.is_closed:
            raise ClientUnusable("the producer is closed")  # by the flush at exit
        outcome: SentFuture[int] = SentFuture()
        while not self._enqueue(row, size, outcome):
            self._thread.run(self._wait_for_room(size))
        return outcome

    def offer(self, record: Record, outcome: SentFuture[int]) -> bool:
        """Accept a record with `outcome` as its future; return False if the buffer is full."""
        row = to_row(build_record(record))
        return self._enqueue(row, row_size(row), outcome)

    def _enqueue(self, row: RecordRow | bytes, size: int, outcome: SentFuture[int]) -> bool:
        """Queue a record for the event loop; return False if there is no room."""
        if self._is_closed:
            raise ClientUnusable("the producer is closed")
        if not self._handed or not same_process[0]:
            self._begin_batch()
        if self._producer.free_bytes < self._handed_bytes + size:
            return False
        self._handed_bytes += size
        self._handed.append(handed := (row, size, outcome))
        this_round = self._round
        if self._handed_bytes >= self._batch_bytes and self._urgent_round != this_round:
            self._schedule_drain(0, self.take_over, handed)
            self._lingering_round = self._urgent_round = this_round
        elif self._lingering_round != this_round:
            self._schedule_drain(self._linger_s, self._send_queued, handed)
            self._lingering_round = this_round
        return True

    def _begin_batch(self) -> None:
        """Do the checks that would cost too much for every record."""
        notice_fork()
        if self._producer._is_dropped:  # a `__del__` sends, and the client may close at once
            self._registry.add(self)
        if not self._handed:
            self._handed_bytes = 0
        if self._producer._is_checked_at_exit:
            self._producer._unseen.warn_if_due(self._producer.stream)
            process_end.install_hooks()
            if self._round == 0 and "uvicorn" in sys.modules:
                self._thread.call_later(0, partial(process_end.watch_for_server, self._linger_s))

    def _schedule_drain(self, seconds: float, taking: Callable[[], None], handed: _Handed) -> None:
        """Schedule the callback `taking`, which drains the queue, on the event loop in `seconds`.

        If the producer or the client is closed, remove `handed` from the queue and raise
        ClientUnusable. Do the same with the error of an event loop that cannot be started.
        """
        try:
            if self._is_closed:
                raise ClientUnusable("the producer is closed")
            self._thread.call_later(seconds, taking)
        except (ClientUnusable, RuntimeError, OSError) as error:
            if self._withdraw(handed) or not isinstance(error, ClientUnusable):
                raise

    def _withdraw(self, handed: _Handed) -> bool:
        """Remove a queued record; return False if the loop has taken it, and will resolve it."""
        while handed in [*self._handed]:
            with suppress(ValueError, IndexError):  # another thread has changed the queue
                self._handed.remove(handed)
                return True
        return False

    @property
    def _newest(self) -> SentFuture[int] | None:
        """The future of the last accepted record; the others are resolved before it.

        It may be None once that future is done.
        """
        try:
            return self._handed[-1][2]
        except IndexError:
            return self._last_taken()

    @property
    def _pending_bytes(self) -> int:
        """Size of the accepted records that have no outcome yet."""
        return self._handed_bytes + self._producer._buffered_bytes

    def _send_now(self) -> None:
        """Send the queued records without lingering or waiting. Raises ClientUnusable."""
        self._thread.call_later(0, self._send_queued)

    def _abort(self) -> None:
        """Have the event loop fail all pending records, without waiting for that."""

        async def abort() -> None:
            self.take_over()
            await self._producer.abort()

        self._thread.submit(abort())

    def _send_queued(self) -> None:
        self.take_over()
        self._producer.end_linger()

    def take_over(self) -> None:
        """Pass the queued records to the `BatchingProducer`; called on the client's own thread."""
        self._round += 1  # first, so that a later sender schedules another call
        if self._producer._is_dropped:
            self._resume_after_drop()
        queued = [*self._handed]
        if queued:
            self._last_taken = queued[-1][2]._reference()
        take = _refuse if self._producer._is_closed else self._producer.take
        for _ in queued:
            try:
                row, size, outcome = self._handed.popleft()
            except IndexError:  # its sender has withdrawn it
                return
            take(row, size, outcome)
            self._handed_bytes -= size

    async def _wait_for_room(self, size: int) -> None:
        self.take_over()
        await self._producer.wait_for_room(size)

    def send_many(
        self,
        values: Iterable[Record | Data] | UnsetType = UNSET,
        *,
        json: Iterable[object] | UnsetType = UNSET,
    ) -> SentFuture[list[int]]:
        """Accept many records and return one future of their offsets; wait if the buffer is full.

        `json` takes the place of `values`: each of its items is encoded as one record.

        All values are checked first, and may go in several batches. The future fails with Refused
        if none was written, and with MixedOutcome if outcomes differ; see
        `BatchingProducer.send_many`.
        """
        future: SentFuture[list[int]] = SentFuture()
        # In this thread: a generator is the caller's code.
        bulk = Bulk(listed_values(values, json), future)
        self._begin_batch()
        self._thread.run(self._add_bulk(bulk))
        return future

    async def _add_bulk(self, bulk: Bulk) -> None:
        self.take_over()
        await self._producer.take_many(bulk)

    def flush(self) -> None:
        """Send all accepted records and wait for their outcomes.

        Raises the first failure whose future was never inspected, as `BatchingProducer.flush` does.
        """
        notice_fork()
        self._thread.run(self._flush())

    async def _flush(self) -> None:
        self.take_over()
        await self._producer.flush()

    def close(self) -> None:
        """Flush, then accept nothing more. Raises the first failure that was never inspected."""
        notice_fork()
        self._is_closed = True
        if self._thread.is_running and not sys.is_finalizing():  # else it is flushed already
            self._thread.run(self._close())

    async def _close(self) -> None:
        self.take_over()
        await self._producer.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        with BlockExit(error, trace):
            self.close()


def _refuse(row: RecordRow | bytes, size: int, outcome: SentFuture[int]) -> None:
    outcome.set_exception(ClientUnusable("the producer is closed"))


def _close_dropped(thread: LoopThread, producer: BatchingProducer, owner: object) -> None:
    """Close a garbage-collected producer, keeping `owner` (and through it the client) alive until
    the buffered records are sent.
    """

    async def close(*_kept: object) -> None:
        await producer._close_dropped()

    if producer._is_closed or thread.is_closed:
        return
    producer._is_dropped = True
    if thread.is_running:
        thread.submit(close(thread, owner))
    elif not thread.is_closed:  # it has never started; another thread may just have closed it
        producer._close_unused()
