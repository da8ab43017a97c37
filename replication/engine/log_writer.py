"""The log writer: flushes the write-ahead log, and reloads entries evicted from its cache.

One flush runs at a time, on the log's own thread; later writes wait for the next one. The event
loop blocks for a small flush on a fast disk, because switching to other work and back would take
longer. It does not block for a larger flush, on a slow disk, or while other entries are in flight.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from concurrent.futures import Future
from functools import partial

from ...storage.errors import Damaged
from ...storage.wal.wal import Entry, Flush
from ..runtime import clock
from ..runtime.runtime import Runtime, WorkerThread
from ..streams.disk.free_space import Capacity
from ..streams.disk.work_context import WorkContext
from .health.latencies import Latencies

logger = logging.getLogger(__name__)

SMALL_BYTES = 4 << 10
"""Size of the largest flush that the event loop blocks on, if the disk is fast."""
MARK_DURABLE_S = 0.05
"""Idle time after which a WAL frame is written to mark all earlier frames as durable."""
LOAD_BYTES = 1 << 20


class LogWriter:
    """Runs the write-ahead log's flushes, and loads entries that are no longer in memory.

    At most one flush runs at a time. Raft counts entries as durable, and the gate releases
    messages, only after their flush has ended. A failed write or fsync stops the node.
    """

    def __init__(
        self,
        context: WorkContext,
        runtime: Runtime,
        guard: Callable[..., None],
        capacity: Capacity,
        latencies: Latencies,
        *,
        on_flushed: Callable[[], bool],
        on_damaged: Callable[[int], None],
    ) -> None:
        """Create the writer; `guard(step, *args)` calls `step` and stops the engine if it raises.

        `on_flushed` is called after an asynchronous flush, and returns whether an iteration is
        needed. `on_damaged` is called with the Raft index from which the log cannot be read.
        """
        self.is_flushing = False
        self.mark_durable_at = float("inf")
        """Time at which to call `mark_durable`, if nothing is written before."""
        self._runtime = runtime
        self._jobs = context.jobs
        self._guard = guard
        self._core = core = context.core
        self._gate = core.gate
        self._journal = core.journal
        self._wal = core.journal.wal
        self._capacity = capacity
        self._measures = context.measures
        self._on_flushed = on_flushed
        self._on_damaged = on_damaged
        self._latencies = latencies
        self._write_s = 1.0
        """Moving average of the time that a write and its fdatasync take."""
        self._marked_lsn = 0

    def _is_quick(self, size: int) -> bool:
        """Return whether the event loop should block on a flush of `size` bytes."""
        return (
            size <= SMALL_BYTES
            # With more entries in flight, a leader has requests and responses to read meanwhile.
            and not self._core.has_many_waiting
            and self._runtime.may_wait(self._write_s)
        )

    def flush(self) -> bool:
        """Start a WAL flush if one is needed; return True if it completed synchronously."""
        if self.is_flushing or not self._wal.pending_bytes:
            return False
        flush = self._wal.begin_flush()
        assert flush is not None
        self._capacity.spend(flush.size_bytes)
        self.is_flushing = True
        self._latencies.flushes.running_since = clock.now()
        ended_later = partial(self._guard, self._on_async_flush, flush)
        if not self._is_quick(flush.size_bytes):
            self._runtime.run(WorkerThread.WAL, flush.run, ended_later)
            return False
        # Still on the worker thread, with a time limit: a disk that hangs must not hang the loop.
        done = self._runtime.run_quickly(WorkerThread.WAL, flush.run, ended_later)
        if done is None:
            return False
        self._finish_flush(flush, done)
        return True

    def _on_async_flush(self, flush: Flush, done: Future[None]) -> bool:
        self._finish_flush(flush, done)
        return self._on_flushed()

    def _finish_flush(self, flush: Flush, done: Future[None]) -> None:
        """Count the flushed entries as durable, and release the messages that waited for them."""
        self.is_flushing = False
        done.result()  # a failed write or fsync raises here, and ends the node
        self._write_s += (flush.write_s - self._write_s) / 8
        # The mark's own flush must not trigger another mark.
        if flush.lsn > self._marked_lsn:
            self.mark_durable_at = clock.now() + MARK_DURABLE_S
        self._wal.end_flush(flush)
        self._latencies.flushes.end(flush.write_s)
        self._measures.flushes.add(flush.write_s)
        self._measures.flushed_bytes += flush.size_bytes
        self._core.on_durable()
        self._gate.release()

    def mark_durable(self) -> None:
        """Mark the log as durable, so that corruption at its end is not taken for a torn write."""
        self.mark_durable_at = float("inf")
        self._wal.vouch()
        self._marked_lsn = self._wal.lsn

    def load(self) -> None:
        """Reload evicted entries from the WAL, for a lagging follower or to apply at startup."""
        wanted, self._journal.wanted = self._journal.wanted, set()
        for start in sorted(wanted - self._latencies.reloads.keys()):
            if start <= self._journal.base_index:
                continue
            self._latencies.reloads[start] = clock.now()
            job = self._wal.load(start, LOAD_BYTES)
            generation = self._journal.generation
            self._jobs.run(WorkerThread.RELOAD, job, partial(self._on_loaded, start, generation))

    def _on_loaded(self, start: int, generation: int, done: Future[list[Entry]]) -> None:
        self._latencies.end_reload(start, holds_up_apply=start > self._core.applied_index())
        try:
            entries = done.result()
        except Damaged as damage:
            logger.error("the write-ahead log is damaged", extra={"reason": str(damage)})
            self._on_damaged(start)
        else:
            self._journal.add_loaded(start, entries, generation)
            self._core.on_entries_loaded()
