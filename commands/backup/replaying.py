"""Replay of archived entries through the state machine: into a restored folder, or in memory."""

from __future__ import annotations

from collections.abc import Collection, Iterator
from contextlib import closing, suppress

from cute_logger.replication.engine.health.clocks import wall_time_of
from cute_logger.replication.engine.recovery.forced_recovery import WRITE_BYTES
from cute_logger.replication.engine.recovery.offline_replay import (
    CompactionDiffers,
    discard_backlog,
    update_files,
)
from cute_logger.replication.engine.recovery.startup import Recovered
from cute_logger.replication.errors import BadEntry
from cute_logger.replication.raft.upstream import COMMAND
from cute_logger.replication.state.commands import (
    Command,
    CompactStream,
    EndSegment,
    ExpireKeys,
    Tick,
    TrimStream,
    decode_commands,
    is_from_newer_build,
)
from cute_logger.replication.state.disk_backlog import PendingRun
from cute_logger.replication.state.machine import StateMachine
from cute_logger.replication.streams.inspection.survey import replay
from cute_logger.storage.wal.wal import Entry

from .archive import Archive
from .catalog import BackupFile, BadBackup, NewerBackup, load_manifest, load_outline, time_text
from .fallback import substitute_backup
from .progress import Progress
from .restore_plan import RestorePlan

_STEP_BACK_MS = 60_000
"""Decrease of the entries' wall times beyond which the cause is a clock, not a slow request."""


class ArchiveReplay(RestorePlan):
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
        warnings = list[str]()
        self.range = archive.restorable_range(base)
        try:
            backup = load_manifest(archive.location, base.name)
        except BadBackup as damage:
            base, backup = substitute_backup(archive, base, damage, warnings)
        super().__init__(archive.location, backup)
        self.warnings += warnings
        self._base = base
        self.timestamp = base.timestamp
        """Wall time of the newest change applied so far, ms since the epoch."""
        self._archive = archive
        self._progress = progress
        self._last_index = self.range.last_index if last_index is None else last_index
        self._until_ms = until_ms
        is_later = until_ms is None or until_ms > self.range.last_timestamp
        self.is_at_end = last_index is None and is_later
        """True if the archive may end before the moment that was asked for."""
        holes = archive.missing_ranges() if self.is_at_end else []
        self.holes = [archive.describe_hole(*at) for at in holes if at[0] > self.range.last_index]
        """Descriptions of missing pieces that hide later ones."""
        self.warnings += self.holes
        self.deleted_at: int | None = None
        """Wall time of the deletion that the replay stops before, if it was planned so."""

    def replace_backup(self, damage: BadBackup) -> None:
        self._base, self.backup = substitute_backup(
            self._archive, self._base, damage, self.warnings
        )
        self.timestamp = self._base.timestamp

    def state_time_ms(self, machine: StateMachine) -> int:
        return wall_time_of(machine, self.timestamp)

    def tokens_index(self, machine: StateMachine) -> int:
        return machine.applied_index

    def apply(self, recovered: Recovered) -> None:
        """Apply the entries. Blocks; raises BadBackup, StorageError, OSError."""
        machine = recovered.machine
        self._progress.restart("replaying", self._total_bytes())
        for entry in self._entries_to_apply(machine.applied_term):
            _apply(machine, entry)
            if machine.backlog.compactions or machine.backlog.unwritten_bytes >= WRITE_BYTES:
                _update_files(recovered)
        _update_files(recovered)

    def end_index(self) -> int:
        """Return the Raft index of the last entry that `apply` applies. Raises BadBackup."""
        try:
            with closing(load_outline(self.location, self.backup)) as state:
                term = state.machine.applied_term
        except BadBackup as damage:
            self.replace_backup(damage)
            return self.end_index()
        return max(
            (entry.index for entry in self._entries_to_apply(term)), default=self.backup.index
        )

    def _total_bytes(self) -> int:
        total = 0
        for file in self._archive.chain(self.backup.index):
            total += file.size
            is_late = self._until_ms is not None and file.complete_until > self._until_ms
            if is_late or file.last >= self._last_index:
                break
        return total

    def _entries_to_apply(self, term: int) -> Iterator[Entry]:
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
        later = None
        for file in chain[max(0, at - 1) : at + 2]:
            with suppress(BadBackup):  # the restore does not need this piece
                for entry in self._archive.read(file).indexed_entries():
                    if entry.index > index and (wall_time(entry) or timestamp) <= limit_ms:
                        later = entry.index
        if later is not None:
            self.warnings.append(
                f"the cluster's clock was set back: the restore ends before index {index}, of"
                f" {time_text(timestamp)}, but later entries have earlier times."
                f" --until-index {later} includes them"
            )


def commands_in(entry: Entry) -> list[Command]:
    """Return the commands of an archived entry. Raises BadBackup."""
    if entry.payload[:1] != COMMAND:
        return []
    try:
        return decode_commands(memoryview(entry.payload)[1:])
    except BadEntry as error:
        raise _unsupported_error(entry, error) from None


def wall_time(entry: Entry) -> int | None:
    """Return the time at which the entry was proposed, in ms; None if it carries no wall time."""
    commands = commands_in(entry)
    return max((each.timestamp for each in commands if _has_wall_time(each)), default=None)


def time_at(archive: Archive, index: int) -> int | None:
    """Return the wall time of the last entry up to `index` that has one, if it can be read."""
    for file in reversed(archive.pieces):
        if file.first <= index:
            try:
                entries = archive.read(file).indexed_entries()[: index + 1 - file.first]
            except BadBackup:
                return None  # a backup does not need this piece
            for entry in reversed(entries):
                if (timestamp := wall_time(entry)) is not None:
                    return timestamp
    return None


def _has_wall_time(command: Command) -> bool:
    if isinstance(command, TrimStream):
        return command.stream_id is None  # only retention sets it
    return not isinstance(command, Tick | CompactStream | EndSegment | ExpireKeys)


def _apply(machine: StateMachine, entry: Entry) -> None:
    try:
        replay(machine, entry)
    except BadEntry as error:
        raise _unsupported_error(entry, error) from None


def _update_files(recovered: Recovered) -> None:
    try:
        update_files(recovered)
    except CompactionDiffers as error:
        raise BadBackup(str(error)) from None


def _unsupported_error(entry: Entry, error: BadEntry) -> BadBackup:
    name = f"archived entry {entry.index}"
    if entry.payload[:1] == COMMAND and is_from_newer_build(memoryview(entry.payload)[1:]):
        return NewerBackup(f"{name} requires a newer version of cute: {error}")
    return BadBackup(f"{name} is damaged: it cannot be decoded")


def replay_in_memory(
    archive: Archive,
    machine: StateMachine,
    last_index: int,
    progress: Progress,
    pending: Collection[PendingRun] = (),
) -> Iterator[Entry]:
    """Apply entries up to `last_index` without files, and yield each.

    Compaction runs count as done at once, except those in `pending`. Raises BadBackup.
    """
    if machine.applied_index >= last_index:
        return
    for entry in archive.entries(machine.applied_index, machine.applied_term, progress):
        _apply(machine, entry)
        discard_backlog(machine, pending)
        yield entry
        if entry.index == last_index:
            return
