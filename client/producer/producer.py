"""A producer that collects records into batches and keeps several batches in flight."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Mapping
from contextlib import suppress
from datetime import datetime, timedelta
from functools import partial
from time import monotonic
from types import TracebackType
from typing import Self

from msgspec import UNSET, UnsetType

from ..aio.cancellation import shielded_cleanup
from ..blocking.process_end import process_end
from ..blocking.sent_future import SentFuture
from ..errors import ClientUnusable, CuteError, Refused
from ..host.loggers import get_logger
from ..parameters.delays import due_after, with_due_time
from ..protocol.batches import BARE_ROW_BYTES, RecordRow, row_size, to_row
from ..record import Data, Record, build_record
from ..transport.routes import Route
from . import open_producers
from .bulk import Bulk, listed_values
from .config import ProducerConfig
from .pending_batch import PendingBatch
from .producer_pool import RegisteredProducer
from .send_window import SendBatch, SendWindow
from .topic_window import FindRoute, TopicWindow
from .unchecked_failures import UncheckedFailures

_log = get_logger(__name__)

_PART_FILL = 0.8
_NOT_CLOSED = "their producer was not closed"
CHECKING_S = 0.25
"""Time that a program gets to check the futures of a dropped producer, before it logs failures."""


def sized_row(
    value: Record | Data | UnsetType | None,
    json: object,
    key: Data | None,
    headers: Mapping[str, str] | None,
    timestamp: int | str | datetime | None,
    delay: float | timedelta | None,
) -> tuple[RecordRow, int]:
    """Return the arguments of a producer's `send` as a checked row, with its size in bytes."""
    record = build_record(value, json=json, key=key, headers=headers, timestamp=timestamp)
    row = to_row(record if delay is None else with_due_time(record, due_after(delay)))
    return row, row_size(row)


class BatchingProducer:
    """A producer that sends records in batches, always in order, and each at most once.

    Leaving `async with` sends every accepted record, also after an exception. Futures report
    failures: after a refused batch later ones continue; if a batch's outcome stays unknown, all
    records accepted until then fail with OutcomeUnknown. Leaving and `flush` raise the first
    failure whose future was never inspected.

    On a topic, each record goes to its key's partition, or without a key to the first. The order
    then holds within each partition and for each key, and a future has the offset in the partition.
    """

    def __init__(
        self,
        stream: str,
        config: ProducerConfig,
        *,
        append: SendBatch,
        register: Callable[[float], Awaitable[RegisteredProducer]],
        find_route: FindRoute,
        on_close: Callable[[BatchingProducer], None],
        on_drop: Callable[[UncheckedFailures], object] = UncheckedFailures.take,
        bind_loop: Callable[[], asyncio.AbstractEventLoop] = asyncio.get_running_loop,
    ) -> None:
        self.stream = stream
        self.config = config
        self._batch_bytes = config.batch_bytes
        self._batch_records = config.batch_records
        self._buffer_bytes = config.buffer_bytes
        self._linger_s = config.linger_ms / 1000
        self._on_close = on_close
        self._on_drop = on_drop
        self._bind_loop = bind_loop
        self._unseen = UncheckedFailures()
        self._is_checked_at_exit = True
        """False if the owner reports pending records itself when the program ends."""
        self._open = PendingBatch()
        self._linger: asyncio.TimerHandle | None = None
        """The timer that fires `linger_ms` after the first record was added to the open batch."""
        self._is_due = False
        """True if `linger_ms` has elapsed for the open batch, but `in_flight` batches are pending.
        """
        self._buffered_bytes = 0
        self._closed_count = 0
        self._settled_count = 0
        self._settling: asyncio.Future[None] | None = None
        self._flushes: dict[object, CuteError | None] = {}
        """The waiting calls of `flush`, each with the failure that another one has raised."""
        self._is_turn_due = False
        self._is_closed = False
        self._is_dropped = False
        """True if the `SyncProducer` that owns this one has been finalized."""
        self._loop: asyncio.AbstractEventLoop | None = None
        self._runner: asyncio.Task[None] | None = None
        self._new_topic_window = partial(
            TopicWindow, stream, config, append=append, register=register, find_route=find_route
        )
        self._window: SendWindow | TopicWindow = SendWindow(
            stream,
            in_flight=config.in_flight,
            timeout_s=config.timeout_s,
            compression=config.compression,
            append=append,
            register=register,
            close_open_batch=self.close_batch,
            on_resolved=self._on_resolved,
            unseen=self._unseen,
        )

    async def send(
        self,
        value: Record | Data | UnsetType | None = UNSET,
        *,
        json: object = UNSET,
        key: Data | None = None,
        headers: Mapping[str, str] | None = None,
        timestamp: int | str | datetime | None = None,
        delay: float | timedelta | None = None,
    ) -> asyncio.Future[int]:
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
            # Fast path for a bare value, the most common record: this runs millions of times.
            row: RecordRow | bytes = value
            size = len(value) + BARE_ROW_BYTES
        else:
            row, size = sized_row(value, json, key, headers, timestamp, delay)
        if self._unseen.warn_at is not None:
            self._unseen.warn_if_due(self.stream)
        loop = self._loop
        if loop is None or not loop.is_running():
            self._check_open()
            loop = self._bound_loop()
        if self._is_turn_due or self._buffered_bytes + size > self._buffer_bytes:
            await self.wait_for_room(size)
        if self._is_closed:
            raise ClientUnusable("the producer is closed")
        future: asyncio.Future[int] = loop.create_future()
        self.take(row, size, future)
        return future

    def take(
        self,
        row: RecordRow | bytes,
        size: int,
        future: asyncio.Future[int] | SentFuture[int],
    ) -> None:
        """Add one record to the open batch. The caller has checked that the buffer has room."""
        batch = self._open
        if not batch.rows:
            self._bound_loop()
        elif batch.size + size > self._batch_bytes:
            batch = self._batch_for(size)
        batch.add(row, size, future)
        self._on_added(batch, size)

    async def send_many(
        self,
        values: Iterable[Record | Data] | UnsetType = UNSET,
        *,
        json: Iterable[object] | UnsetType = UNSET,
    ) -> asyncio.Future[list[int]]:
        """Accept many records and return one future of their offsets; wait if the buffer is full.

        `json` takes the place of `values`: each of its items is encoded as one record.

        Records stay in order with those of `send`, at a fraction of its cost per record. All values
        are checked before the first is accepted. They go in as many batches as the limits require,
        so other producers' records may come between them, as may those that other tasks send
        through this producer while the call waits. If it is cancelled while waiting, some of the
        values may have been accepted.

        The future's offsets are in the order of the values. It fails with Refused if no value was
        written, and with MixedOutcome, which lists each part, if the outcomes differ.

        Raises TypeError or ValueError for values that cannot be sent, RuntimeError when closed.
        """
        self._unseen.warn_if_due(self.stream)
        future: asyncio.Future[list[int]] = self._bound_loop().create_future()
        await self.take_many(Bulk(listed_values(values, json), future))
        return future

    async def take_many(self, bulk: Bulk) -> None:
        """Add the validated records of `bulk` to batches, waiting while the buffer is full."""
        try:
            await self._take_parts(bulk)
        finally:
            bulk.release_records()

    async def _take_parts(self, bulk: Bulk) -> None:
        self.check_fits(bulk.row_bytes_max)
        self._check_open()
        if self._loop is None:
            self._bound_loop()
        while size := bulk.next_size:
            if self._is_turn_due or self._buffered_bytes + size > self._buffer_bytes:
                await self.wait_for_room(size)
            if self._is_closed:
                bulk.fail_remaining(
                    Refused("the producer was closed before it accepted the record")
                )
                break
            batch = self._batch_for(size)
            room = min(self._batch_bytes - batch.size, self._buffer_bytes - self._buffered_bytes)
            rows, taken, part = bulk.take_part(self._batch_records - len(batch.rows), room)
            batch.add_part(rows, taken, part)
            self._on_added(batch, taken)

    def _bound_loop(self) -> asyncio.AbstractEventLoop:
        """Return the running loop; called once per batch, since the look-up costs a system call.

        Raises ClientUnusable if the loop has changed.
        """
        try:
            loop = self._bind_loop()
        except ClientUnusable:
            open_producers.report_stranded()
            raise
        if self._is_checked_at_exit:
            process_end.install_hooks()
            if self._loop is None:
                open_producers.add(self, loop)
                process_end.watch_for_server(self._linger_s)
        self._loop = loop
        return loop

    def _check_can_flush(self) -> None:
        """Raise ClientUnusable if records wait on an event loop that no longer runs."""
        if self._buffered_bytes and self._loop is not None and not self._loop.is_running():
            self._bound_loop()

    def _check_open(self) -> None:
        if self._is_closed:
            raise ClientUnusable("the producer is closed")

    def check_fits(self, size: int) -> None:
        if size > self._buffer_bytes:
            raise ValueError(f"record of {size} bytes exceeds buffer_bytes ({self._buffer_bytes})")

    @property
    def free_bytes(self) -> int:
        """Free space in the buffer."""
        return self._buffer_bytes - self._buffered_bytes

    async def wait_for_room(self, size: int) -> None:
        self.check_fits(size)
        if self._is_turn_due and not self._is_last_send():
            # A sender that never waits would keep the loop from sending what it has filled.
            self._is_turn_due = False
            await asyncio.sleep(0)
        while self._buffered_bytes + size > self._buffer_bytes:
            self.close_batch()
            await self._wait_for_outcome()

    def _is_last_send(self) -> bool:
        """Return whether a cancelled task is adding a record as it cleans up, and need not yield.

        anyio would cancel it again before the record is accepted.
        """
        task = asyncio.current_task()
        is_cancelled = task is not None and task.cancelling() > 0
        return is_cancelled and not self._window.is_full

    def _batch_for(self, size: int) -> PendingBatch:
        """Return the open batch, a new one if it has no room for a record of `size`."""
        if self._open.size + size > self._batch_bytes and self._open.rows:
            self.close_batch()
        return self._open

    def _on_added(self, batch: PendingBatch, size: int) -> None:
        """Count `size` added bytes; close the batch if it is full, else start its linger timer."""
        self._buffered_bytes += size
        if batch.size >= self._batch_bytes or len(batch.rows) >= self._batch_records:
            self.close_batch()
        elif self._linger is None:
            loop = self._loop or self._bound_loop()
            self._linger = loop.call_later(self._linger_s, self.end_linger)

    def end_linger(self) -> None:
        """Send the open batch now or, if the in-flight limit is reached, keep it open for more
        records until a pending batch finishes.
        """
        self._is_due = not self._window.has_room
        if not self._is_due:
            self.close_batch()

    def _stop_lingering(self) -> None:
        """Send records at once from now on, since the process is about to end."""
        self._linger_s = 0
        self.end_linger()

    def close_batch(self) -> None:
        """Hand the open batch over for sending."""
        if self._linger is not None:
            self._linger.cancel()
            self._linger = None
        self._is_due = False
        if not self._open.rows:
            return
        batch, self._open = self._open, PendingBatch()
        batch.closed_at = monotonic()
        self._closed_count += 1
        self._is_turn_due = True
        self._window.submit(batch)
        if self._is_closed:
            return
        if self._runner is None or self._runner.done():
            self._runner = asyncio.create_task(self._run())

    async def _run(self) -> None:
        """Send batches until cancelled; once the stream proves to be a topic, by their keys."""
        if isinstance(self._window, SendWindow):
            self._begin_routing(await self._window.run())
        await self._window.run()

    def _begin_routing(self, unsent: Iterable[PendingBatch]) -> None:
        self._window.detach()
        self._window = self._new_topic_window(
            close_open_batch=self.close_batch,
            on_resolved=self._on_resolved,
            on_route=self._scale_batches,
            unseen=self._unseen,
        )
        for batch in unsent:
            self._window.submit(batch)

    def _scale_batches(self, route: Route) -> None:
        """Collect a batch for each partition at once, as far as the buffer has room for that."""
        config = self.config
        room = config.buffer_bytes // ((config.in_flight + 1) * config.batch_bytes)
        factor = max(1, min(len(route.partitions), room))
        # Less than the limits, so that a part with more than its share still fits.
        scale = max(1.0, factor * _PART_FILL)
        self._batch_bytes = int(config.batch_bytes * scale)
        self._batch_records = int(config.batch_records * scale)

    def _on_resolved(self, batch: PendingBatch) -> None:
        self._buffered_bytes -= batch.size
        self._settled_count += batch.joined_count
        self._wake_waiters()
        if self._is_due:
            self.end_linger()
        loop = self._loop
        if self._unseen.earn_sweep(batch.size) and loop is not None and loop.is_running():
            loop.call_soon(self._unseen.sweep)  # after the tasks that await this batch's futures

    def _wake_waiters(self) -> None:
        if self._settling is not None:
            self._settling.set_result(None)
            self._settling = None

    async def _wait_for_outcome(self) -> None:
        """Wait until the next batch has an outcome, or the producer is closed."""
        if self._settling is None:
            self._settling = asyncio.get_running_loop().create_future()
        await asyncio.shield(self._settling)

    async def flush(self) -> None:
        """Send all accepted records and wait for their outcomes.

        Raises the first failure whose future was never inspected, and so do the other calls that
        are waiting then. All failures so far then count as inspected; the producer stays usable.
        """
        call = object()
        self._flushes[call] = None
        try:
            await self._drain()
            if (failure := self._unseen.take()) is not None:
                self._flushes = {each: old or failure for each, old in self._flushes.items()}
            if (failure := self._flushes[call]) is not None:
                raise failure
        finally:
            failure = None  # its traceback holds this frame: a cycle with the caller's too
            del self._flushes[call]

    async def _drain(self) -> None:
        """Send all accepted records and wait for their outcomes, whatever those are."""
        self._check_can_flush()
        self.close_batch()
        wanted = self._closed_count
        while self._settled_count < wanted:
            await self._wait_for_outcome()

    @shielded_cleanup
    async def close(self) -> None:
        """Flush, then accept nothing more. Raises the first failure that was never inspected.

        After `abort` it raises nothing: the caller checks the futures of the aborted records.
        """
        if self._is_closed:
            return
        self._check_can_flush()
        try:
            await self._drain()
        except BaseException:
            await self.end(0)
            raise
        await self.abort()
        failure = self._unseen.take()
        if failure is not None:
            try:
                raise failure
            finally:
                del failure  # its traceback holds this frame: a cycle with the caller's too

    async def _close_dropped(self) -> None:
        """Flush without a time limit, log unchecked failures and close, unless it is used again."""
        await self._drain()
        if self._unacknowledged_count and not self._is_closed:
            with suppress(TimeoutError):
                async with asyncio.timeout(CHECKING_S):
                    await self._wait_for_outcome()
        if self._is_dropped and not self._buffered_bytes and not self._is_closed:
            self._log_unacknowledged(_NOT_CLOSED)
            self._on_drop(self._unseen)
            await self.abort()

    async def end(self, seconds: float) -> CuteError | None:
        """Close within `seconds`, and return the result of `log_unseen`."""
        try:
            with suppress(TimeoutError):
                async with asyncio.timeout(seconds):
                    await self._drain()
        finally:
            await self.abort()
            failure = self.log_unseen()
        return failure

    def log_unseen(self) -> CuteError | None:
        """Log how many records are pending or have failed unnoticed; return the first failure."""
        self._log_unacknowledged(_NOT_CLOSED)
        return self._unseen.take()

    @property
    def _unacknowledged_count(self) -> int:
        """Number of records that are pending, or have failed unnoticed. Any thread may read it."""
        failed_count, _ = self._unseen.peek()
        return failed_count + self._window.record_count + len(self._open.rows)

    def _log_unacknowledged(self, cause: str) -> None:
        """Log `_unacknowledged_count` with the first failure, or else with `cause`."""
        if count := self._unacknowledged_count:
            _, failure = self._unseen.peek()
            _log.error(
                "records sent to stream %s but not acknowledged: %d (%s)",
                self.stream,
                count,
                failure or cause,
            )

    async def abort(self) -> None:
        """Accept nothing more; records that are still pending fail with OutcomeUnknown."""
        self._mark_closed()
        self.close_batch()
        if self._runner is not None:
            self._runner.cancel()
            await asyncio.gather(self._runner, return_exceptions=True)
        await self._window.close()
        self._runner = None  # the traceback of its cancellation may hold a batch
        self._window.detach()
        self._wake_waiters()

    def _mark_closed(self) -> None:
        self._is_closed = True
        open_producers.discard(self)
        self._on_close(self)

    def _close_unused(self) -> None:
        """Close a producer that has never accepted a record, which needs no event loop."""
        self._mark_closed()
        self._window.detach()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        with BlockExit(error, trace):
            await self.close()


class BlockExit:
    """A context manager around the `close` that ends a program's `with` block.

    `error` is the exception that is leaving that block, with the traceback `trace`. A failure of
    `close` is attached to it as a note, so that neither hides the other. The failure is raised if
    there is no such exception, or if that is `sys.exit(0)`.
    """

    def __init__(self, error: BaseException | None, trace: TracebackType | None) -> None:
        is_success = isinstance(error, SystemExit) and not error.code
        self._error = None if is_success else error
        self._trace = trace

    def __enter__(self) -> None:
        pass

    def __exit__(self, kind: object, failure: BaseException | None, _: object) -> bool:
        error = self._error
        if error is None or not isinstance(failure, CuteError):
            return False
        if failure is error:
            # Closing has added the caller's frame, which holds the error: a cycle.
            error.__traceback__ = self._trace
        else:
            error.add_note(f"Also, records sent earlier were refused or lost: {failure}")
        if isinstance(error, asyncio.CancelledError | GeneratorExit):  # their notes are not printed
            _log.error("records sent before a cancellation were refused or lost: %s", failure)
        return True
