"""Persistence: writes applied batches to the streams' files, takes checkpoints, drops old log.

Jobs on the streams thread run in order, so a checkpoint's job finds in the files exactly the
batches that were applied when it was requested.
"""

from __future__ import annotations

import errno
import logging
from collections.abc import Callable
from concurrent.futures import Future
from functools import partial

from cute_logger.storage.folder import checkpoint

from ...runtime import clock, memory
from ...runtime.runtime import WorkerThread
from ...state.disk_backlog import Unwritten
from ...state.sections import Snapshot
from ...state.stream import Stream
from .work_context import WorkContext

logger = logging.getLogger("cute_logger.replication.disk.checkpoints")  # the released name

WRITE_BYTES = 256 * 1024
WRITE_DELAY_S = 0.02
"""Applied batches are written once they reach `WRITE_BYTES`, or after this delay.

Until then they are served from memory, and the write-ahead log has them.
"""
CHECKPOINT_AGAIN_S = 5.0
"""Pause after a checkpoint failed for lack of disk space."""
LONG_REPLAY = 2_000
"""Number of entries to replay at startup above which a checkpoint follows the replay."""


class Persistence:
    """Schedules writes of the disk backlog, checkpoints, and truncation of the write-ahead log.

    A checkpoint is saved only after the files that it lists are synced. Files and log entries are
    removed only after a checkpoint that no longer needs them is saved. Entries after a snapshot
    that a follower is fetching are retained, unless they are damaged.
    """

    def __init__(self, context: WorkContext) -> None:
        self._jobs = context.jobs
        self._machine = machine = context.machine
        self._journal = journal = context.core.journal
        self._stream_files = context.stream_files
        self._folder = folder = context.folder
        self._files = context.files
        self._limits = limits = context.limits
        self._measures = context.measures
        self._is_cluster_id_kept = folder.cluster_id == (machine.cluster_id or "")
        self._is_repaired = not folder.is_repairing
        self._writing = False
        self.write_at = float("inf")
        """Time at which the applied batches are due to be written."""
        self.is_fetching = False
        """True while this node fetches a snapshot, which may need files that are obsolete here."""
        self._checkpointing = False
        self._checkpoint_began = 0.0
        self._checkpoint_at = clock.now() + limits.checkpoint_s
        self._replays_long = journal.last_index - machine.applied_index > LONG_REPLAY
        self._no_checkpoint_until = float("-inf")
        self._checkpoint_index = machine.applied_index
        self._former = self._former_members()
        self._measured = (0, 0, 0)
        self._pinned_index: int | None = None
        self._log_ages_at = clock.now() + limits.wal_retain_s
        self._aging_index = journal.last_index
        """The WAL's last Raft index when `_age_log` last rolled it."""
        self._old_index = 0
        """The previous `_aging_index`: entries up to it are older than `wal_retain_s`."""

    def poll(self, pinned_index: int | None, *, is_synced: bool) -> None:
        """Write batches and take a checkpoint, as they are due.

        `pinned_index`: Raft index of the snapshot that a follower is fetching, if any. `is_synced`:
        this node has applied everything committed before it started.
        """
        self._pinned_index = pinned_index
        if not self._writing:
            self._write_if_due()
        self._keep_cluster_id()
        self._age_log()
        if not self._is_repaired and is_synced and self._is_counted_on():
            self._is_repaired = True
            self._jobs.run(WorkerThread.STREAMS, self._folder.end_repair)
        if self._replays_long and is_synced:
            # Otherwise a node that keeps crashing within `checkpoint_s` replays more each time.
            self._replays_long, self._checkpoint_at = False, clock.now()
        self._maybe_checkpoint()

    def _keep_cluster_id(self) -> None:
        cluster_id = self._machine.cluster_id
        if cluster_id is not None and not self._is_cluster_id_kept:
            self._is_cluster_id_kept = True
            self._jobs.run(WorkerThread.STREAMS, partial(self._folder.keep_cluster_id, cluster_id))

    def _is_counted_on(self) -> bool:
        """Return whether this node's disk is a member that no longer awaits promotion.

        The damaged files that were set aside can then be deleted.
        """
        members, folder = self._machine.members, self._folder
        member = members.get(folder.node_id) if members is not None else None
        if member is None or member.disk_id != folder.disk_id:
            return False
        return not member.becomes_voter

    # ---- the streams' files

    def _write_if_due(self) -> None:
        machine, now = self._machine, clock.now()
        if not (machine.backlog.unwritten or machine.backlog.created):
            self.write_at = float("inf")  # the pending batches were deleted with their stream
            return
        if self.write_at == float("inf"):
            self.write_at = now + WRITE_DELAY_S
        if (
            machine.backlog.created
            or machine.backlog.unwritten_bytes >= WRITE_BYTES
            or now >= self.write_at
        ):
            self.write_now()

    def write_now(self) -> None:
        """Write all waiting batches in one job, so that a busy node writes large pieces."""
        self._writing, self.write_at = True, float("inf")
        created, self._machine.backlog.created = self._machine.backlog.created, []
        taken = self._machine.backlog.take_unwritten()
        compacting = {stream_id for stream_id, _ in self._machine.backlog.compactions}
        job = partial(self._write, created, taken, compacting)
        self._jobs.run(WorkerThread.STREAMS, job, partial(self._written, taken))

    def _write(
        self, created: list[Stream], taken: dict[int, Unwritten], compacting: set[int]
    ) -> None:
        for stream in created:
            self._stream_files.create(stream.id)
        self._stream_files.write(taken, compacting)

    def _written(self, taken: dict[int, Unwritten], done: Future[None]) -> None:
        self._writing = False
        done.result()
        self._machine.backlog.written(taken)

    # ---- checkpoints

    def _maybe_checkpoint(self) -> None:
        # A staging stream is deleted when its last reference is materialized, without a new entry.
        has_changed = (
            self._machine.applied_index != self._checkpoint_index or self._machine.backlog.deleted
        )
        if self._checkpointing or not has_changed:
            return
        if clock.now() < self._no_checkpoint_until:
            return
        if self._machine.backlog.dropped:
            self._machine.backlog.dropped = False
            soon = clock.now() + self._limits.checkpoint_after_trim_s
            self._checkpoint_at = min(self._checkpoint_at, soon)
        if (former := self._former_members()) != self._former:
            # After a crash only a checkpoint proves that a removal was committed; without it, a
            # node with no leader would admit the removed node (`Members.may_be_member`).
            self._former, self._checkpoint_at = former, clock.now()
        is_large = self._bytes_since_checkpoint() >= self._limits.checkpoint_bytes
        if is_large or clock.now() >= self._checkpoint_at:
            self.checkpoint(lambda: None)

    def _former_members(self) -> tuple[str, ...]:
        members = self._machine.members
        return members.former if members is not None else ()

    def _bytes_since_checkpoint(self) -> int:
        """Return the size of the log entries applied since the last checkpoint (cached)."""
        covered, applied = self._checkpoint_index, self._machine.applied_index
        if self._measured[:2] != (covered, applied):
            self._measured = (covered, applied, self._journal.bytes_between(covered, applied))
        return self._measured[2]

    def checkpoint(self, then: Callable[[], None]) -> None:
        """Start a checkpoint of the current state; call `then` when the attempt has ended."""
        self._checkpointing = True
        self._checkpoint_began = clock.now()
        self.write_now()
        snapshot = Snapshot(self._machine)
        removes = not self.is_fetching  # a fetch relies on the files that it found here
        deleted: list[int] = []
        if removes:
            deleted, self._machine.backlog.deleted = self._machine.backlog.deleted, []
        job = partial(self._save, snapshot, deleted, removes=removes)
        self._jobs.run(WorkerThread.STREAMS, job, partial(self._saved, snapshot, deleted, then))

    def _save(self, snapshot: Snapshot, deleted: list[int], *, removes: bool) -> bool:
        """Save a checkpoint; return False if the disk is full, leaving the previous one."""
        states = self._stream_files.sync()
        try:
            checkpoint.save(self._files, self._folder.path, snapshot.sections(states))
        except OSError as error:
            if error.errno != errno.ENOSPC:
                raise
            checkpoint.remove_unfinished(self._files, self._folder.path)
            return False
        if removes:  # only now: the previous checkpoint still listed these files
            self._stream_files.remove(deleted)
        memory.give_back()  # heavy load leaves a tenth of the memory unused
        return True

    def _saved(
        self,
        snapshot: Snapshot,
        deleted: list[int],
        then: Callable[[], None],
        done: Future[bool],
    ) -> None:
        self._checkpointing = False
        if done.result():
            self._measures.checkpoints += 1
            self._measures.checkpoint_s = clock.now() - self._checkpoint_began
            self._checkpoint_index = snapshot.meta.applied_index
            self._checkpoint_at = clock.now() + self._limits.checkpoint_s
            self._forget_log()
        else:
            logger.warning(
                "not enough disk space for a checkpoint", extra={"again_in_s": CHECKPOINT_AGAIN_S}
            )
            self._machine.backlog.deleted += deleted
            self._no_checkpoint_until = clock.now() + CHECKPOINT_AGAIN_S
        then()

    @property
    def covered_index(self) -> int:
        """Raft index that the newest checkpoint covers."""
        return self._checkpoint_index

    def skip_damaged_log(self, index: int) -> None:
        """Handle a WAL that is unreadable from Raft index `index` on.

        If a checkpoint covers that entry, the WAL is dropped up to the checkpoint; otherwise a
        checkpoint is started.

        A follower that lacks those entries fetches a snapshot.
        """
        if index <= self._checkpoint_index:
            self._journal.wal.forget_through(self._checkpoint_index)
        else:
            self.renew()

    def renew(self) -> None:
        """Take a checkpoint now, unless one is in progress."""
        if not self._checkpointing:
            self.checkpoint(lambda: None)

    def _age_log(self) -> None:
        """Roll the log every `wal_retain_s`, so that an idle cluster also drops old entries."""
        if clock.now() >= self._log_ages_at:
            self._log_ages_at = clock.now() + self._limits.wal_retain_s
            self._old_index, self._aging_index = self._aging_index, self._journal.last_index
            self._journal.wal.roll()

    def _forget_log(self) -> None:
        """Drop the log that the checkpoint covers, except `wal_retain_bytes` for followers.

        Old entries are always dropped, and their files are not reused: they hold trimmed records.
        """
        journal, covered = self._journal, self._checkpoint_index
        if self._pinned_index is not None:
            covered = min(covered, self._pinned_index)
        low, high = journal.base_index, covered
        while low < high:
            middle = (low + high + 1) // 2
            kept = journal.bytes_between(middle, journal.last_index)
            if kept >= self._limits.wal_retain_bytes:
                low = middle
            else:
                high = middle - 1
        old = min(self._old_index, covered)
        if max(low, old) > journal.base_index:
            give_up = journal.wal.drop_before(max(low, old) + 1, reuses=old <= journal.base_index)
            self._jobs.run(WorkerThread.STREAMS, give_up)
