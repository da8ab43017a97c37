"""Replay of archived entries through the state machine: into a restored folder, or in memory."""

from __future__ import annotations

from collections import deque
from collections.abc import Collection, Iterator
from contextlib import suppress

from msgspec.structs import replace

from cute_logger.replication.engine.forced_recovery import WRITE_BYTES, write_applied
from cute_logger.replication.engine.recovery import Recovered
from cute_logger.replication.errors import BadEntry
from cute_logger.replication.raft.upstream import COMMAND
from cute_logger.replication.state.commands import (
    Command,
    CompactStream,
    EndSegment,
    Tick,
    TrimStream,
    decode_commands,
)
from cute_logger.replication.state.compacted_run import CompactedRun
from cute_logger.replication.state.disk_backlog import PendingRun
from cute_logger.replication.state.machine import StateMachine
from cute_logger.replication.state.segment_table import Segments
from cute_logger.replication.state.stream import Stream
from cute_logger.replication.streams.compaction.merging import Outcome, RunWork
from cute_logger.replication.streams.disk.stream_files import StreamFiles
from cute_logger.replication.streams.inspection.survey import replay
from cute_logger.storage.wal.wal import Entry

from .archive import Archive
from .catalog import BackupFile, BadBackup, load, state_of, time_text
from .progress import Progress

_STEP_BACK_MS = 60_000
"""Decrease of the entries' wall times beyond which the cause is a clock, not a slow request."""


class Replay:
    """Rolls a restored backup forward to a Raft index or a time, whichever comes first."""

    def __init__(
        self,
        archive: Archive,
        base: BackupFile,
        progress: Progress,
        *,
        last_index: int | None = None,
        until_ms: int | None = None,
    ) -> None:
        self.backup = load(archive.location, base.name)
        self.range = archive.range_from(base)
        self.timestamp = self.backup.timestamp
        """Wall time of the newest change applied so far, ms since the epoch."""
        self._archive = archive
        self._progress = progress
        self._last_index = self.range.last_index if last_index is None else last_index
        self._until_ms = until_ms
        is_later = until_ms is None or until_ms > self.range.last_timestamp
        self.is_at_end = last_index is None and is_later
        """True if the archive may end before the moment that was asked for."""
        self.holes = [
            archive.describe_hole(first, last)
            for first, last in archive.holes()
            if first > self.range.last_index
        ]
        """Descriptions of missing pieces that hide later ones."""
        self.deleted_at: int | None = None
        """Wall time of the deletion that the replay stops before, if it was planned so."""
        self.clock_warning: str | None = None
        """Set by `append_to` if entries after the last applied one claim to precede `until_ms`."""

    def append_to(self, recovered: Recovered) -> None:
        """Apply the entries. Blocks; raises BadBackup, StorageError, OSError."""
        machine = recovered.machine
        self._progress.restart("replaying", self._bytes())
        for entry in self._entries(machine.applied_term):
            _apply(machine, entry)
            if machine.backlog.compactions or machine.backlog.unwritten_bytes >= WRITE_BYTES:
                _update_files(recovered)
        _update_files(recovered)

    def end_index(self) -> int:
        """Return the Raft index of the last entry that `append_to` applies. Raises BadBackup."""
        term = state_of(self._archive.location, self.backup).machine.applied_term
        return max((entry.index for entry in self._entries(term)), default=self.backup.index)

    def _bytes(self) -> int:
        total = 0
        for file in self._archive.chain(self.backup.index):
            total += file.size
            is_late = self._until_ms is not None and file.complete_until > self._until_ms
            if is_late or file.last >= self._last_index:
                break
        return total

    def _entries(self, term: int) -> Iterator[Entry]:
        """Yield the entries to apply.

        Retention and compaction carry no wall time. Their entries are included only if a later one
        shows that they preceded `until_ms`, since they remove records.
        """
        if self._last_index <= self.backup.index:
            return
        held = list[Entry]()
        for entry in self._archive.entries(self.backup.index, term, self._progress):
            timestamp = wall_time(entry)
            if timestamp is not None and self._until_ms is not None and timestamp > self._until_ms:
                self._check_clock(entry.index, timestamp, self._until_ms)
                return
            held.append(entry)
            if timestamp is not None or self._until_ms is None:
                self.timestamp = timestamp or self.timestamp
                yield from held
                held.clear()
            if entry.index == self._last_index:
                return

    def _check_clock(self, index: int, timestamp: int, until_ms: int) -> None:
        """Warn if the clock was set back after entry `index`, so that `until_ms` occurs again."""
        chain = self._archive.chain(index)
        at = max((n for n, each in enumerate(chain) if each.complete_until <= until_ms), default=0)
        limit_ms = min(until_ms, timestamp - _STEP_BACK_MS)
        for file in chain[max(0, at - 1) : at + 2]:
            with suppress(BadBackup):  # the restore does not need this piece
                for entry in self._archive.read(file).numbered():
                    if entry.index > index and (wall_time(entry) or timestamp) <= limit_ms:
                        self.clock_warning = (
                            f"the cluster's clock was set back: the restore ends before index"
                            f" {index}, of {time_text(timestamp)}, but later entries have earlier"
                            f" times. --until-index {entry.index} includes them"
                        )


def wall_time(entry: Entry) -> int | None:
    """Return the time at which the entry was proposed, in ms; None if it carries no wall time."""
    if entry.payload[:1] != COMMAND:
        return None
    try:
        commands = decode_commands(memoryview(entry.payload)[1:])
    except BadEntry as error:
        raise _unsupported(entry, error) from None
    return max((each.timestamp for each in commands if _has_wall_time(each)), default=None)


def time_at(archive: Archive, index: int) -> int | None:
    """Return the wall time of the last entry up to `index` that has one, if it can be read."""
    for file in reversed(archive.pieces):
        if file.first <= index:
            try:
                entries = archive.read(file).numbered()[: index + 1 - file.first]
            except BadBackup:
                return None  # a backup does not need this piece
            for entry in reversed(entries):
                if (timestamp := wall_time(entry)) is not None:
                    return timestamp
    return None


def _has_wall_time(command: Command) -> bool:
    if isinstance(command, TrimStream):
        return command.stream_id is None  # only retention sets it
    return not isinstance(command, Tick | CompactStream | EndSegment)


def _apply(machine: StateMachine, entry: Entry) -> None:
    try:
        replay(machine, entry)
    except BadEntry as error:
        raise _unsupported(entry, error) from None


def _unsupported(entry: Entry, error: BadEntry) -> BadBackup:
    return BadBackup(f"archived entry {entry.index} requires a newer version of cute: {error}")


# ---- the streams' files


def _update_files(recovered: Recovered) -> None:
    """Write the applied batches, run the pending compactions, and delete what was dropped."""
    machine, files, backlog = recovered.machine, recovered.stream_files, recovered.machine.backlog
    write_applied(recovered)
    while backlog.compactions:
        _compact_next(machine, files)
        write_applied(recovered)
    if backlog.dropped:
        files.sync()  # no checkpoint is needed: an interrupted restore starts over
        files.remove(backlog.deleted)
        backlog.dropped, backlog.deleted = False, []


def _compact_next(machine: StateMachine, files: StreamFiles) -> None:
    stream_id, run = machine.backlog.compactions[0]
    stream = next(each for each in machine.streams.values() if each.id == stream_id)
    if stream.segments.row_at(run.base_offset) is not None:  # else it was trimmed since
        work = RunWork(files, stream_id, run)
        while (outcome := work.step()[1]) is not Outcome.DONE:
            if outcome is not Outcome.CONTINUES:
                work.run = _adopt(stream, work)
    machine.compacted(stream_id, lambda each: each is run)


def _adopt(stream: Stream, work: RunWork) -> CompactedRun:
    """Accept a segment with the leader's records in other bytes, and return its run.

    Another version of a compression library causes that. A node would fetch the leader's segment,
    but here there is no peer, and the new cluster's other nodes will copy this one's.
    """
    made, run = work.made, work.run
    is_repeated = made is not None and (made.size, made.digest) == (run.size_bytes, run.digest)
    if made is None or is_repeated or made.records != run.records:
        work.abandon()
        raise BadBackup(f"cannot repeat a compaction of {stream.name} at offset {run.base_offset}")
    stream.segments = Segments(
        replace(row, size_bytes=made.size, digest=made.digest) if row.name == run.name else row
        for row in stream.segments
    )
    return replace(run, size_bytes=made.size, digest=made.digest)


# ---- in memory


def replay_in_memory(
    archive: Archive,
    machine: StateMachine,
    last_index: int,
    progress: Progress,
    pending: Collection[PendingRun] = (),
) -> Iterator[int]:
    """Apply entries up to `last_index` without files, and yield the index of each.

    Compaction runs count as done at once, except those in `pending`. Raises BadBackup.
    """
    if machine.applied_index >= last_index:
        return
    backlog = machine.backlog
    for entry in archive.entries(machine.applied_index, machine.applied_term, progress):
        _apply(machine, entry)
        backlog.written(backlog.take_unwritten())
        backlog.created.clear()
        if backlog.compactions:
            backlog.compactions = deque(run for run in backlog.compactions if run in pending)
        yield entry.index
        if entry.index == last_index:
            return
