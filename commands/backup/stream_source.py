"""Reading the streams that `cute backup restore-stream` restores: from a backup, or a replay."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from functools import cache, partial
from itertools import chain
from tempfile import TemporaryFile
from typing import IO, NamedTuple

from msgspec.structs import replace

from cute_logger.replication import levels
from cute_logger.replication.engine.recovery.offline_replay import update_files
from cute_logger.replication.engine.recovery.startup import Recovered
from cute_logger.replication.engine.recovery.token_guard import Protection
from cute_logger.replication.model.partitions import partitions_of
from cute_logger.replication.state.added_partitions import Addition
from cute_logger.replication.state.commands import DeleteStream, TrimStream
from cute_logger.replication.state.jobs.letter_marks import LetterMarks
from cute_logger.replication.state.jobs.queue import OpenJob
from cute_logger.replication.state.machine import StateMachine
from cute_logger.replication.state.packed_keys import EncodedRows
from cute_logger.replication.state.positions import Position
from cute_logger.replication.state.stream import Stream
from cute_logger.storage.batches.batch import Batch
from cute_logger.storage.commit_order import PlacedRecord, placed_records
from cute_logger.storage.segments.store import parse_all

from .archive import Archive
from .batches import batches_in
from .catalog import Backup, BackupFile, BadBackup, SegmentPiece, with_links_resolved
from .contents import read_segments
from .deletion_search import ExistingStream, LastState, TrimPeriod
from .fallback import suggest_alternative
from .progress import Progress
from .replaying import ArchiveReplay
from .restoring import restore_to_temporary
from .revocations import restore_requires_tokens
from .states import BackupState

_READ_BYTES = 1 << 20


class GroupProgress(NamedTuple):
    """A group's progress: all below `read_to` is done, except its open jobs."""

    group: str
    position: Position
    read_to: int
    jobs: Mapping[int, OpenJob] | None
    """The open jobs by offset; None unless the group has workers."""
    clock_ms: int
    """The time of the copy on the clock of the jobs."""


class SavedPartition(NamedTuple):
    """The records of one partition that are to be restored, and its groups."""

    stream: Stream
    start: int
    end: int
    below: int | None
    """If only trimmed records are restored, the first offset that still exists."""
    groups: list[GroupProgress]
    batches: Callable[[], Iterable[Batch]]
    marks: LetterMarks | None
    """The marks of its dead letters; None unless it is known to hold any."""
    keys: EncodedRows
    """The idempotency keys, which a replayed deletion removes from `stream`."""
    log_time: int
    """Log time of the copy."""
    tombstones_from: int
    trimmed_until: int | None
    """Time after the timestamps of the records below `start`, if it is known."""

    def age_ms(self, log_time: int) -> int:
        """Return the age that something of this log time had in the copy."""
        return max(0, self.log_time - log_time)

    def placed_records(self) -> Iterator[PlacedRecord]:
        """Yield the records in `[start, end)`, each once. Blocks; raises StorageError."""
        start = self.start
        for batch in self.batches() if start < self.end else ():
            if batch.base_offset < self.end and start < batch.next_offset:
                yield from placed_records(batch, start, self.end)
                start = batch.next_offset


class SavedStream(NamedTuple):
    """A stream as it was at one Raft index."""

    partitions: list[SavedPartition]
    label: str
    """A name of that state, the same in every run."""
    timestamp: int
    addition: Addition | None
    """The last addition of partitions, if there was one."""
    requires_tokens: Callable[[], bool]
    """Returns whether that state or a later one of its cluster required tokens. Blocks."""

    @property
    def stream(self) -> Stream:
        """The first partition, which has the stream's name, id and settings."""
        return self.partitions[0].stream


def _saved_stream(
    machine: StateMachine,
    name: str,
    batches: Callable[[Stream], Iterable[Batch]],
    below: Mapping[str, int],
    label: str,
    timestamp: int,
    is_protected_later: Callable[[], bool],
) -> SavedStream:
    partitions = [
        _saved_partition(machine, machine.streams[each], batches, below.get(each))
        for each in partitions_of(machine.streams, name)
    ]
    addition = machine.additions.get(name)
    is_protected = Protection.of(machine).requires_tokens
    return SavedStream(
        partitions, label, timestamp, addition, lambda: is_protected or is_protected_later()
    )


def _later_protection(
    machine: StateMachine, archive: Archive, backup: Backup
) -> Callable[[], bool]:
    """Return the check of all that follows `machine`. It reads the location once, on demand."""
    return cache(
        lambda: restore_requires_tokens(machine, archive.location, backup, machine.applied_index)
    )


def _saved_partition(
    machine: StateMachine,
    stream: Stream,
    batches: Callable[[Stream], Iterable[Batch]],
    below: int | None,
) -> SavedPartition:
    start = stream.log_start_offset
    end = stream.next_offset if below is None else max(start, min(stream.next_offset, below))
    tombstones_from = stream.lost_tombstones_end
    if machine.feature_level < levels.KEPT_TOMBSTONES:  # their removal was not recorded
        tombstones_from = stream.tombstones_below(machine.log_time)
    trim = machine.removals.trims.get(stream.id)
    return SavedPartition(
        stream,
        start,
        end,
        below,
        _group_progress(machine, stream.name),
        partial(batches, stream),
        machine.letter_marks.get(stream.name),
        stream.keys.encoded(),
        machine.log_time,
        tombstones_from,
        None if trim is None else trim.trimmed_until,
    )


def _group_progress(machine: StateMachine, name: str) -> list[GroupProgress]:
    """Return the progress of the groups that have committed in the partition `name`."""
    found, clock_ms = [], machine.groups.now(machine.log_time)
    for group, position in machine.groups.position_table.copy_of(name).items():
        if (queue := machine.groups.jobs.find(group, name)) is not None:
            found.append(GroupProgress(group, position, queue.read_to, queue.open.copy(), clock_ms))
        elif position.offset is not None or position.negative_offset is not None:
            found.append(GroupProgress(group, position, position.offset or 0, None, clock_ms))
    return found


# ---- from a backup


@contextmanager
def from_backup(
    archive: Archive,
    file: BackupFile,
    backup: Backup,
    state: BackupState,
    names: Sequence[str],
    below: Mapping[str, int],
    progress: Progress,
) -> Iterator[list[SavedStream]]:
    """Provide the streams `names`; of a partition in `below`, the records before that offset."""
    pieces = defaultdict[int, list[str]](list)
    for name in backup.pieces:
        if (piece := SegmentPiece.parse(name)) is not None:
            pieces[piece.stream].append(name)

    def batches(stream: Stream) -> Iterator[Batch]:
        own = replace(backup, pieces=pieces[stream.id])
        with suggest_alternative(archive, file):
            for _, _, data in read_segments(archive.location, own, state, progress, {}, stream):
                kept = (b for b in batches_in(data) if b.next_offset > stream.log_start_offset)
                yield from with_links_resolved(archive.location, backup, kept)

    later = _later_protection(state.machine, archive, backup)
    yield [
        _saved_stream(state.machine, name, batches, below, backup.label, file.timestamp, later)
        for name in names
    ]


# ---- from a replay of the archive, in a temporary folder


class _ReplayFinished(Exception):
    """The replay has reached the last deletion, and ends before it."""


class _Spool:
    """A temporary file with the batches that a replay is about to remove."""

    def __init__(self, file: IO[bytes], recovered: Recovered, progress: Progress) -> None:
        self._file = file
        self._recovered = recovered
        self._progress = progress
        self._extents = defaultdict[int, list[tuple[int, int]]](list)
        """Position and size of each run of batches, by stream id."""

    def save(self, stream: Stream, end: int) -> None:
        """Keep the stream's batches from its start up to offset `end`."""
        for found in self._read(stream, end):
            data = b"".join(batch.data for batch in found)
            self._extents[stream.id].append((self._file.tell(), len(data)))
            self._file.write(data)
        self._file.flush()

    def saved_batches(self, stream: Stream) -> Iterator[Batch]:
        """Yield the batches that were kept. One that a trim has split comes twice."""
        for position, size in self._extents[stream.id]:
            self._file.seek(position)
            batches, _, error = parse_all(self._file.read(size))
            if error is not None:
                raise BadBackup(f"the temporary copy of {stream.name} is damaged: {error}")
            self._progress.advance(size)
            yield from batches

    def remaining_batches(self, stream: Stream, end: int | None = None) -> Iterator[Batch]:
        """Yield the batches that the replayed stream still has, up to offset `end`."""
        for found in self._read(stream, stream.next_offset if end is None else end):
            self._progress.advance(sum(batch.size for batch in found))
            yield from found

    def _read(self, stream: Stream, end: int) -> Iterator[list[Batch]]:
        offset = stream.log_start_offset
        while offset < min(end, stream.next_offset):
            found = self._recovered.stream_files.read(stream.id, offset, _READ_BYTES)
            if not found:
                raise BadBackup(f"the replayed {stream.name} ends early, at offset {offset}")
            yield [batch for batch in found if batch.base_offset < end]
            offset = found[-1].next_offset


@contextmanager
def from_moments(
    archive: Archive, moments: Sequence[LastState], progress: Progress, warnings: list[str]
) -> Iterator[list[SavedStream]]:
    """Provide each stream as of its moment, by one replay. The moments are of one range."""
    left = {each.stream_id: each for each in moments}
    last_index = max(each.raft_index + (each.deletion is not None) for each in moments)
    base = min(each.base for each in moments)
    replay = ArchiveReplay(archive, base, progress, last_index=last_index)
    size, found = max(each.cluster_bytes for each in moments), list[SavedStream]()
    with restore_to_temporary(replay, size, progress) as recovered, TemporaryFile() as file:
        machine, spool = recovered.machine, _Spool(file, recovered, progress)
        later = _later_protection(machine, archive, replay.backup)

        def add(moment: LastState, batches: Callable[[Stream], Iterable[Batch]]) -> None:
            label = replace(
                replay.backup, index=moment.raft_index, timestamp=moment.timestamp
            ).label
            found.append(
                _saved_stream(machine, moment.name, batches, {}, label, moment.timestamp, later)
            )

        def before_removal(stream: Stream, command: TrimStream | DeleteStream) -> None:
            names = partitions_of(machine.streams, stream.name)
            ids = left.keys() & {machine.streams[name].id for name in names}
            if isinstance(command, DeleteStream) and ids:
                update_files(recovered)
                if len(left) == 1:
                    raise _ReplayFinished
                add(left.pop(min(ids)), spool.saved_batches)
                for each in found[-1].partitions:
                    spool.save(each.stream, each.end)

        machine.before_removal = before_removal
        with suppress(_ReplayFinished):
            replay.apply(recovered)
        for moment in left.values():
            add(moment, spool.remaining_batches)
        warnings += replay.warnings
        sizes = (each.stream.size_bytes for saved in found for each in saved.partitions)
        progress.restart("restoring", sum(sizes))
        yield found


@contextmanager
def from_trims(
    archive: Archive,
    trims: TrimPeriod,
    existing: ExistingStream,
    progress: Progress,
    warnings: list[str],
) -> Iterator[list[SavedStream]]:
    """Provide the records that the trims removed, with each group where they overtook it."""
    replay = ArchiveReplay(archive, trims.base, progress, last_index=trims.last_index)
    starts, overtaken = dict[str, int](), defaultdict[str, dict[str, GroupProgress]](dict)
    trimmed_marks = defaultdict[str, LetterMarks](LetterMarks)
    with (
        restore_to_temporary(replay, trims.cluster_bytes, progress) as recovered,
        TemporaryFile() as file,
    ):
        machine, spool = recovered.machine, _Spool(file, recovered, progress)

        def before_removal(stream: Stream, command: TrimStream | DeleteStream) -> None:
            is_ours = stream.name in existing.starts and existing.is_in(machine)
            if is_ours and isinstance(command, TrimStream):
                update_files(recovered)
                starts.setdefault(stream.name, stream.log_start_offset)
                spool.save(stream, command.before)
                if stream.name in machine.letter_marks:
                    trimmed_marks[stream.name].update(machine.letter_marks[stream.name])
                for each in _group_progress(machine, stream.name):
                    if min((each.read_to, *(each.jobs or ()))) < command.before:
                        overtaken[stream.name].setdefault(each.group, each)

        def batches(stream: Stream) -> Iterable[Batch]:
            end = existing.starts.get(stream.name, 0)
            return chain(spool.saved_batches(stream), spool.remaining_batches(stream, end))

        machine.before_removal = before_removal
        replay.apply(recovered)
        label = replace(replay.backup, index=trims.last_index, timestamp=trims.timestamp).label
        later = _later_protection(machine, archive, replay.backup)
        saved = _saved_stream(
            machine, existing.name, batches, existing.starts, label, trims.timestamp, later
        )
        partitions = []
        for each in saved.partitions:
            name = each.stream.name
            groups = {one.group: one for one in each.groups} | overtaken[name]
            if name in starts:  # the replayed trims do not concern the copy
                each = each._replace(start=starts[name], trimmed_until=None)
            if each.marks is not None:
                each.marks.update(trimmed_marks[name])
            partitions.append(each._replace(groups=[*groups.values()]))
        warnings += replay.warnings
        progress.restart("restoring", trims.cluster_bytes)
        yield [saved._replace(partitions=partitions)]
