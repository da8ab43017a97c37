"""The folder watch: replaces files that another program removes from a running node's folder.

The node would not notice otherwise: it keeps writing to a deleted log, and finds at its next start
that it has lost what it acknowledged. It does not exit, because a clean-up job may have run on all
nodes, and their processes then have the only copies.

    the log's newest segment    is copied from the open file; failing that, it is sealed
    a sealed segment            is dropped, once a checkpoint covers its entries
    the checkpoint              is taken again
    `node`, `format`, `lock`    are written again
    `log-end`, `commits`        are created again by their next write

The streams' open segments are checked at each checkpoint, by `StreamFiles`.

The node does exit if the folder was unmounted or moved, or if another process has locked it.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Callable
from concurrent.futures import Future
from functools import partial
from typing import NamedTuple

from ....common.rate_limit import rate_limited
from ....storage.folder import checkpoint
from ....storage.wal.segment import segment_path
from ...runtime import clock
from ...runtime.runtime import WorkerThread
from ...streams.disk.checkpoints import Persistence
from ...streams.disk.work_context import WorkContext

logger = logging.getLogger(__name__)

CHECK_S = 2.0
"""Longest pause between two checks. With a shorter `checkpoint_s`, that is the pause."""
LOG_LOST = "files of the write-ahead log were deleted or changed: making its entries durable again"
FILE_LOST = "a file in the data folder was deleted: writing it again"
NOT_RESTORED = "a file in the data folder was deleted, and cannot be written again"


class _Losses(NamedTuple):
    segments: list[int]
    is_checkpoint_lost: bool


class FolderWatch:
    """Checks the folder periodically, on the thread that also removes the node's obsolete files."""

    def __init__(self, context: WorkContext, persistence: Persistence) -> None:
        self._jobs = context.jobs
        self._files = context.files
        self._folder = context.folder
        self._limits = context.limits
        self._machine = context.machine
        self._wal = context.core.journal.wal
        self._persistence = persistence
        self._lost_sequence = 0
        """Sequence number of the newest segment that is lost for good; 0 once it is dropped."""
        self._check_at: float
        self._schedule_check()

    def poll(self, now: float) -> None:
        if now >= self._check_at:
            self._check_at = math.inf
            self.check(self._schedule_check)
        if self._lost_sequence:
            self._drop_lost_segments()

    def _schedule_check(self) -> None:
        self._check_at = clock.now() + min(CHECK_S, self._limits.checkpoint_s)

    def check(self, then: Callable[[], None]) -> None:
        """Check the folder now, and call `then` when at most a checkpoint remains to be done."""
        has_checkpoint = self._persistence.covered_index > 0
        job = partial(self._inspect, self._wal.find_lost(), has_checkpoint=has_checkpoint)
        self._jobs.run(WorkerThread.STREAMS, job, partial(self._on_inspected, then))

    def _inspect(self, find_lost: Callable[[], list[int]], *, has_checkpoint: bool) -> _Losses:
        self._restore_own_files()
        if segments := find_lost():
            self._folder.check_not_moved()
        path = checkpoint.path_in(self._folder.path)
        return _Losses(segments, has_checkpoint and not self._files.exists(path))

    def _restore_own_files(self) -> None:
        """Restore what is possible; a failure must not prevent the check of the log."""
        try:
            for path in self._folder.restore_own_files():
                logger.error(FILE_LOST, extra={"path": path})
        except OSError as error:
            logger.error(NOT_RESTORED, extra=rate_limited(error=str(error)))

    def _on_inspected(self, then: Callable[[], None], done: Future[_Losses]) -> None:
        try:
            losses = done.result()
        except OSError as error:  # for example, no file descriptor is free
            logger.warning("cannot check the data folder", extra=rate_limited(error=str(error)))
            then()
            return
        if losses.is_checkpoint_lost:
            logger.error(FILE_LOST, extra={"path": checkpoint.path_in(self._folder.path)})
            self._persistence.start_checkpoint()
        lost = [sequence for sequence in losses.segments if sequence > self._lost_sequence]
        if not lost:
            then()
            return
        path = segment_path(self._folder.wal_folder, lost[-1])
        logger.error(LOG_LOST, extra={"path": path, "count": len(lost)})
        job = self._wal.rewrite_segment(lost[-1])
        self._jobs.run(WorkerThread.WAL, job, partial(self._on_rewritten, lost, then))

    def _on_rewritten(self, lost: list[int], then: Callable[[], None], done: Future[bool]) -> None:
        if done.result():
            lost = lost[:-1]
        self._lost_sequence = max([self._lost_sequence, *lost])
        if self._lost_sequence:
            self._drop_lost_segments()
        else:
            logger.info("the write-ahead log is durable again")
        then()

    def _drop_lost_segments(self) -> None:
        """Take the next step toward a log that begins after the lost segments."""
        wal = self._wal
        index = wal.last_index_through(self._lost_sequence)
        if index is None:
            wal.roll()
            wal.vouch()  # only a flush rolls the log
        elif index <= self._persistence.covered_index:
            self._lost_sequence = 0
            self._jobs.run(WorkerThread.STREAMS, wal.drop_before(index + 1, reuses=False))
            logger.info("the write-ahead log is durable again")
        elif index <= self._machine.applied_index:
            self._persistence.checkpoint_soon()
