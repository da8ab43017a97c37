"""Point-in-time restore: a backup, rolled forward with the records of the next backup.

The records of all Raft entries up to the restore point are appended to the earlier backup's state.
Everything else stays as in that backup: group offsets, settings, and data deleted or trimmed since.
If the next backup lacks a stream's records (trimmed, compacted, or the stream deleted), the stream
ends there and is reported. So transactions may be torn: `Differences` says where, and the restore
then fails unless its caller accepts that.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator
from contextlib import closing, suppress
from typing import NamedTuple

from cute_logger.common.partitions import topic_of
from cute_logger.replication.engine.recovery.forced_recovery import WRITE_BYTES, write_applied
from cute_logger.replication.engine.recovery.startup import Recovered
from cute_logger.replication.state.groups import GroupTable
from cute_logger.replication.state.jobs import JobRows
from cute_logger.replication.state.jobs.letter_marks import LetterMarks
from cute_logger.replication.state.key_marks import without_marks
from cute_logger.replication.state.machine import StateMachine
from cute_logger.replication.state.roll_forward import RollForward
from cute_logger.replication.state.sections import GroupRows, KeyRows
from cute_logger.storage.batches.batch import Batch
from cute_logger.storage.batches.codec import CODEC_KAFKA
from cute_logger.storage.batches.segment_reference import is_reference
from cute_logger.storage.errors import StorageError

from .archive import Archive
from .batches import batches_in
from .catalog import (
    Backup,
    BackupFile,
    BadBackup,
    SegmentPiece,
    load_manifest,
    load_outline,
    load_state,
    read_checked,
    time_text,
    with_links_resolved,
)
from .fallback import histories_newest_first, suggest_alternative
from .location import BackupLocation
from .restore_plan import RestorePlan
from .states import BackupState


class RestorePoint(NamedTuple):
    """The end of a restore: the last included time (ms since the Unix epoch), or a stream's first
    excluded offset.
    """

    timestamp: int = 0
    stream: str | None = None
    offset: int = 0

    def __str__(self) -> str:
        return f"{self.stream}:{self.offset}" if self.stream else time_text(self.timestamp)

    def is_after_backup(self, location: BackupLocation, file: BackupFile) -> bool:
        """Return whether everything in the backup lies before this point. Raises BadBackup."""
        if self.stream is None:
            return file.timestamp <= self.timestamp
        with closing(load_outline(location, load_manifest(location, file.name))) as state:
            stream = state.machine.streams.get(self.stream)
        return stream is None or stream.next_offset <= self.offset

    def history_in(self, archive: Archive) -> Archive:
        """Return the newest history that had begun by this time; for an offset, the newest."""
        for each in histories_newest_first(archive) if self.stream is None else ():
            if each.backups and each.backups[0].timestamp <= self.timestamp:
                return each
        return archive

    def is_before(self, stream: str, batch: Batch) -> bool:
        if self.stream is None:
            return batch.timestamp > self.timestamp
        return self.stream == stream and batch.next_offset > self.offset


def backups_around(
    location: BackupLocation, cluster_id: str, point: RestorePoint
) -> tuple[Backup, Backup | None]:
    """Return the cluster's newest backup from before the point, and the next one, if any.

    Both are of one history. The next is not needed at the time of the first, so there it is None
    if it is damaged. Raises BadBackup.
    """
    archive = point.history_in(Archive(location, cluster_id))
    later: BackupFile | None = None
    for file in reversed(archive.backups):
        with suggest_alternative(archive, file):
            if not point.is_after_backup(location, file):
                # One with a wrong date has the next one's time, but may end before the point.
                is_tied = later is not None and later.timestamp == file.timestamp
                later = later if is_tied and point.stream is None else file
                continue
            if later is None and point.stream is not None:
                continue
            backup = load_manifest(location, file.name)
        if later is None:
            return backup, None
        is_needed = point != RestorePoint(file.timestamp)
        with suggest_alternative(archive, later) if is_needed else suppress(BadBackup):
            following = load_manifest(location, later.name)
            load_state(location, following).close()
            return backup, following
        return backup, None
    if later is None and point.stream is not None:
        raise BadBackup(f"no backup at {location.url} has the record {point}")
    raise BadBackup(f"{location.url} has no backup from before {point}")


class Differences(NamedTuple):
    """Sorted names of the things in which a roll-forward may differ from the cluster at its point.

    Backups do not tell whether a change between them came before the point or after it.
    """

    extended_streams: list[str]
    """Streams that got records from the later backup."""
    incomplete_streams: list[str]
    """Streams that may lack records."""
    groups: list[str]
    """Groups whose offsets or jobs changed between the backups."""
    missing_streams: list[str]
    """Streams that only the later backup has, without a record before the point."""
    missing_indexes: list[str]
    """Indexes that were created or redefined between the backups, as `STREAM/INDEX`."""
    altered_streams: list[str]
    """Streams whose settings changed between the backups."""

    @property
    def may_be_torn(self) -> bool:
        return bool(self.extended_streams and (self.incomplete_streams or self.groups))

    def torn_parts(self) -> list[str]:
        """Return the lines that name what a transaction may be torn between."""
        return _format_rows(
            ("streams with records from after the backup", self.extended_streams),
            ("streams that may lack records", self.incomplete_streams),
            ("groups that are back at the backup, and may repeat work", self.groups),
        )

    def warnings(self) -> list[str]:
        """Return the lines that describe them; none if the result is known to be consistent."""
        lines = []
        if self.may_be_torn:
            lines += [
                "warning: transactions may be torn, since only some of their parts are restored"
            ]
            lines += self.torn_parts()
        if changes := _format_rows(
            ("streams left out, which had no records yet", self.missing_streams),
            ("indexes left out", self.missing_indexes),
            ("streams whose settings may be those of another time", self.altered_streams),
        ):
            lines += [
                "warning: these changed between the backups, perhaps before the restore point"
            ]
        return lines + changes


def _format_rows(*rows: tuple[str, list[str]]) -> list[str]:
    return [f"  {what}: {', '.join(names)}" for what, names in rows if names]


class TornRestore(StorageError):
    """A roll-forward would restore only some parts of transactions."""

    def __init__(self, point: RestorePoint, differences: Differences) -> None:
        cause = f"without an archive, a restore to {point} may tear transactions"
        super().__init__("\n".join([cause, *differences.torn_parts()]))


class BackupRollForward(RestorePlan):
    """Rolls a restored backup forward to a restore point, using the next backup's records.

    Owns the later backup's outline and its new pieces' names. Only Raft entries before the first
    excluded one are replayed, and a batch is appended only if it continues its stream's offsets, so
    no gap arises. Streams that may end early are collected in `lacking`.
    """

    def __init__(
        self,
        location: BackupLocation,
        backup: Backup,
        later: Backup,
        point: RestorePoint,
        *,
        even_if_torn: bool = False,
    ) -> None:
        super().__init__(location, backup)
        self._even_if_torn = even_if_torn
        self.lacking: set[str] = set()
        """Names of the streams that may end too early."""
        self.differences = Differences([], [], [], [], [], [])
        """The comparison with the later backup, once `apply` has returned."""
        self._state_ms = backup.timestamp
        self._later = later
        self._point = point
        self._outline = load_outline(location, later)._replace(logs={})
        self._then = self._outline.machine
        self._names = {stream.id: name for name, stream in self._then.streams.items()}
        self._restored = self._restored_between()
        """Raft index of each stream's restore between the backups; appends cannot repeat it."""
        new = set(later.pieces) - set(backup.pieces)
        parsed = [(piece, name) for name in new if (piece := SegmentPiece.parse(name)) is not None]
        self._pieces = sorted(each for each in parsed if self._has_appends(each[0]))

    def _restored_between(self) -> dict[int, int]:
        """Return the first Raft index of the streams that were restored between the backups."""
        found = {
            stream.id: stream.first_index
            for stream in self._then.streams.values()
            if stream.restored_from and stream.first_index > self.backup.index
        }
        if not found:
            return found
        # A partition that an earlier restore left empty has the index of its first append.
        with closing(load_outline(self.location, self.backup)) as earlier:
            first_id = earlier.machine.next_stream_id
        return {number: index for number, index in found.items() if number >= first_id}

    def state_time_ms(self, machine: StateMachine) -> int:
        return self._state_ms  # the jobs are still the backup's

    def shared_index(self) -> int | None:
        return self.backup.index if self.lacking or self.differences.incomplete_streams else None

    def _has_appends(self, piece: SegmentPiece) -> bool:
        """Return whether the piece is not staged and its segment lacks no record."""
        if piece.stream not in self._names or piece.stream in self._restored:
            return False
        # A compacted segment is rewritten: the records that it replaced are no longer known.
        # A materialized link has a generation too, but lacks nothing.
        base_offset, generation = piece.segment
        row = self._then.streams[self._names[piece.stream]].segments.row_at(base_offset)
        is_dense = row is not None and row.count == row.end_offset - base_offset
        return not generation or (is_dense and row is not None and row.name == piece.segment)

    def _later_batches(self) -> Iterator[tuple[int, Batch, bool]]:
        """Yield the later backup's batches from after the earlier one, stream by stream.

        With each comes whether it may have come through a link, and so has another chain.
        """
        for piece, name in self._pieces:
            is_settled = piece.segment.generation > 0
            start = self._then.streams[self._names[piece.stream]].log_start_offset
            for stored in batches_in(read_checked(self.location, name)):
                # Compaction merges non-Kafka batches; a trimmed link has lost its staging stream.
                is_merged = is_settled and stored.codec != CODEC_KAFKA
                is_lost = is_reference(stored) and stored.next_offset <= start
                if stored.index > self.backup.index and not (is_merged or is_lost):
                    for batch in with_links_resolved(self.location, self._later, [stored]):
                        yield piece.stream, batch, is_settled or is_reference(stored)

    def _end_index(self) -> int | None:
        """Return the Raft index of the first excluded entry; None if all are included."""
        return min(
            (
                batch.index
                for stream, batch, _ in self._later_batches()
                if self._point.is_before(self._names[stream], batch)
            ),
            default=None,
        )

    def apply(self, recovered: Recovered) -> None:
        """Append the records up to the point. Blocks; raises BadBackup, TornRestore, OSError."""
        machine = recovered.machine
        self._state_ms = super().state_time_ms(machine)
        if self._point == RestorePoint(self.backup.timestamp):
            return  # the earlier backup alone: not even the appends that were in flight
        with self._suggest_alternative(self._later):
            end = self._end_index()
        if end is None and self._point.stream is not None:
            raise BadBackup(f"no backup has the record {self._point} any more")
        rolling = RollForward(machine, self._then, self._outline.sections_of(KeyRows))
        unwanted = {number: 0 for number, index in self._restored.items() if end and index >= end}
        """First unwanted offset by stream number."""
        for number, batch, is_linked in self._later_batches():
            if end is not None and batch.index >= end:
                unwanted.setdefault(number, batch.base_offset)
                continue
            rolling.append(number, batch, is_linked=is_linked)
            if machine.backlog.unwritten_bytes >= WRITE_BYTES:
                write_applied(recovered)
        rolling.finish()
        self.lacking = rolling.incomplete_streams(unwanted)
        self.differences = self._compare(machine, rolling.extended, end)
        self.warnings += self._letter_warnings(machine)
        self._outline.close()
        if self.differences.may_be_torn and not self._even_if_torn:
            raise TornRestore(self._point, self.differences)

    def _letter_warnings(self, machine: StateMachine) -> Iterator[str]:
        """Warn of the marks that only the later backup has: it does not say when they were set."""
        for name, later in sorted(self._then.letter_marks.items()):
            earlier = machine.letter_marks.get(name) or LetterMarks()
            if name in machine.streams and later.closed.count_without(earlier.closed):
                yield (
                    f"dead letters of {name} that were resent or dismissed after"
                    f" {time_text(self.backup.timestamp)} are open again"
                    " (docs/runbooks/dead-letters.md)"
                )

    def _compare(self, machine: StateMachine, extended: set[str], end: int | None) -> Differences:
        """Compare the rolled-forward state with the later backup's."""
        ours, theirs = machine.streams, self._then.streams
        # Neither backup has a stream that was created and deleted between them.
        deleted = self._then.removals.deletions_after(self.backup.index)
        incomplete = self.lacking | {
            each.name for each in deleted if end is None or each.since < end
        }
        groups = _groups_with_other_offsets(machine.groups, self._outline)
        groups |= _groups_with_other_jobs(machine.groups, self._outline)
        both = [(ours[name], theirs[name]) for name in ours.keys() & theirs.keys()]
        altered = {
            new.name
            for old, new in both
            if without_marks(old.config) != (settings := without_marks(new.config))
            or (new.name not in self.backup.streams and new.first_config not in (None, settings))
        }
        return Differences(
            _user_stream_names(extended),
            _user_stream_names(incomplete),
            sorted(groups),
            _user_stream_names(theirs.keys() - ours.keys() - incomplete),
            sorted(
                f"{name}/{index}"
                for name, stream in theirs.items()
                for index, definition in stream.indexes.items()
                if name not in ours or ours[name].indexes.get(index) != definition
            ),
            _user_stream_names(map(topic_of, altered)),
        )


def _user_stream_names(streams: Iterable[str]) -> list[str]:
    """Return the sorted names, without system streams: they take part in no transaction."""
    return sorted({name for name in streams if not name.startswith("_")})


def _groups_with_other_offsets(groups: GroupTable, later: BackupState) -> set[str]:
    """Return the groups whose committed offsets, or their metadata, differ in `later`."""
    rows = groups.position_table.rows()
    unmatched = Counter(group for group, _, position in rows if position.offset is not None)
    changed = set()
    for section in later.sections_of(GroupRows):
        for group, stream, new in section.rows:
            if new.offset is None:
                continue
            old = groups.find(group, stream)
            if old is not None and (old.offset, old.metadata) == (new.offset, new.metadata):
                unmatched[group] -= 1
            else:
                changed.add(group)
    changed.update(group for group, count in unmatched.items() if count)
    return changed


def _groups_with_other_jobs(groups: GroupTable, later: BackupState) -> set[str]:
    """Return the groups that have taken or finished jobs in `later`."""
    open_counts = Counter[tuple[str, str]]()
    changed = set()
    for section in later.sections_of(JobRows):
        for group, stream, read_to, jobs in section.rows:  # a long queue has several rows
            open_counts[group, stream] += len(jobs)
            queue = groups.jobs.find(group, stream)
            if (
                queue is None
                or queue.read_to != read_to
                or any(offset not in queue.open for offset, _ in jobs)
            ):
                changed.add(group)
    for group, stream, _, opened in groups.jobs.dump():
        if open_counts.get((group, stream)) != len(opened):
            changed.add(group)
    return changed
