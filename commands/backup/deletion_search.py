"""Searching the archive for the deletions and trims of streams, by replaying it in memory."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass
from typing import NamedTuple

from cute_logger.common.partitions import is_bare, topic_of
from cute_logger.replication.model.partitions import partitions_of
from cute_logger.replication.model.patterns import compile_patterns
from cute_logger.replication.state import settings as policy
from cute_logger.replication.state.commands import DeleteStream, TrimStream
from cute_logger.replication.state.machine import StateMachine
from cute_logger.replication.state.stream import Stream
from cute_logger.storage.wal.wal import Entry

from .archive import Archive
from .catalog import BackupFile, BadBackup, time_text
from .expiry import record_count
from .fallback import readable_states
from .progress import Progress
from .replaying import replay_in_memory, time_at, wall_time

PAUSE_MS = 10_000
"""Longest pause between two deletions that are taken for the work of one command."""


def is_pattern(text: str) -> bool:
    return "*" in text or "," in text


def name_matcher(text: str) -> Callable[[str], bool]:
    """Return the test for the names that `cute stream rm` deletes when it is given `text`."""
    if not is_pattern(text):
        return text.__eq__
    patterns = compile_patterns(text)
    return lambda name: is_bare(name) and name[0] != "_" and patterns.match(name)


class LastState(NamedTuple):
    """The last restorable state of a stream: before its deletion, or at the end of a replay."""

    name: str
    stream_id: int
    identity: str
    base: BackupFile
    raft_index: int
    """The last entry before the one with the deletion, or the last of the replay."""
    timestamp: int
    """The time that selects this moment with `--until`, in ms."""
    deletion: DeleteStream | None
    is_exact: bool
    """False if the archive ends here, or has a gap: the stream may have changed afterwards."""
    records: int
    appended_index: int
    """Raft index of its newest record; 0 if unknown."""
    emptied_ms: int | None
    """If trims had emptied it, a time just before the first of them that the search saw."""
    next_stream_id: int
    cluster_bytes: int
    """Approximate size of all streams at this moment."""


def last_states(
    archive: Archive,
    is_wanted: Callable[[str], bool],
    progress: Progress,
    warnings: list[str],
    last_index: int | None = None,
    since_ms: int = 0,
) -> Iterator[LastState]:
    """Yield the last moment of each stream whose name `is_wanted`, newest first.

    Entries after `last_index` are ignored, and the search ends at a backup before `since_ms`.
    Damage ends it with a warning once a deletion was found; before that it raises BadBackup.
    """
    has_deletion = False
    try:
        for moment in _search(archive, is_wanted, progress, warnings, last_index, since_ms):
            has_deletion |= moment.deletion is not None
            yield moment
    except BadBackup as damage:
        if not has_deletion:
            raise
        warnings.append(f"earlier deletions are unknown: {damage}")


def _search(
    archive: Archive,
    is_wanted: Callable[[str], bool],
    progress: Progress,
    warnings: list[str],
    last_index: int | None,
    since_ms: int,
) -> Iterator[LastState]:
    limit, has_found = last_index, False
    later: _BackupStreams | None = None
    for base, machine in readable_states(archive, warnings, last_index):
        contents = _BackupStreams.from_machine(machine, is_wanted)
        if later is None or later.may_follow_deletion(contents, is_certain=has_found):
            end = archive.restorable_range(base).last_index
            end = end if limit is None else min(end, limit)
            found = _last_states_after(archive, base, machine, is_wanted, end, progress)
            if later is not None:
                known = {each.stream_id for each in found}
                warnings += [
                    f"a stream {name} was created and deleted in a gap of the archive, and is lost"
                    for number, name in later.deleted.items()
                    if number >= machine.next_stream_id and number not in known
                ]
            for moment in reversed(found):
                if later is None or moment.stream_id not in later.wanted:
                    has_found = True
                    yield moment._replace(is_exact=moment.is_exact or end == limit)
        if base.timestamp < since_ms:
            return
        later, limit = contents, base.raft_index


class _BackupStreams(NamedTuple):
    """The streams of a backup, by id."""

    wanted: set[int]
    all: set[int]
    deleted: dict[int, str]
    """The wanted streams that it remembers as deleted; none that never had a record."""
    next_stream_id: int

    @classmethod
    def from_machine(
        cls, machine: StateMachine, is_wanted: Callable[[str], bool]
    ) -> _BackupStreams:
        deletions = machine.removals.deletions_after(0)
        return cls(
            {stream.id for name, stream in machine.streams.items() if is_wanted(name)},
            {stream.id for stream in machine.streams.values()},
            {each.stream_id: each.name for each in deletions if is_wanted(each.name)},
            machine.next_stream_id,
        )

    def may_follow_deletion(self, earlier: _BackupStreams, *, is_certain: bool) -> bool:
        """Return whether a wanted stream may have been deleted since `earlier`.

        With `is_certain`, only a deletion that either backup shows counts.
        """
        if earlier.wanted - self.wanted or self.deleted.keys() - earlier.deleted.keys():
            return True
        created = range(earlier.next_stream_id, self.next_stream_id)
        return not is_certain and not self.all.issuperset(created)


def _last_states_after(
    archive: Archive,
    base: BackupFile,
    machine: StateMachine,
    is_wanted: Callable[[str], bool],
    end: int,
    progress: Progress,
) -> list[LastState]:
    """Replay from `base` to `end`; return the deletions, oldest first, then the streams left."""
    found, timed, timestamp = list[LastState](), 0, base.timestamp
    trimmed_ms = dict[str, int]()
    """A time before each stream's first trim."""
    trimmed = list[str]()
    size, sized_ms = 0, -PAUSE_MS

    def record_state(stream: Stream, deletion: DeleteStream | None) -> None:
        nonlocal size, sized_ms
        at_ms = deletion.timestamp if deletion else timestamp
        if abs(at_ms - sized_ms) >= PAUSE_MS:  # not for each of thousands of deletions
            size, sized_ms = _size_of(machine), at_ms
        streams = [machine.streams[each] for each in partitions_of(machine.streams, stream.name)]
        records = sum(map(record_count, streams))
        emptied_ms = trimmed_ms.pop(stream.name, base.timestamp)
        found.append(
            LastState(
                stream.name,
                stream.id,
                stream.identity,
                base,
                machine.applied_index,
                timestamp,
                deletion,
                deletion is not None,
                records,
                max(each.segments.last_index for each in streams),
                emptied_ms if not records and any(each.next_offset for each in streams) else None,
                machine.next_stream_id,
                size,
            )
        )

    def before_removal(stream: Stream, command: TrimStream | DeleteStream) -> None:
        if isinstance(command, DeleteStream):
            for name in filter(is_wanted, partitions_of(machine.streams, stream.name)):
                record_state(machine.streams[name], command)
        else:
            names = filter(is_wanted, (stream.name, topic_of(stream.name)))
            trimmed.extend(name for name in names if name not in trimmed_ms)

    machine.before_removal = before_removal
    for entry in _replay(archive, base, machine, end, progress):
        previous, timestamp = timestamp, wall_time(entry) or timestamp
        trimmed_ms |= dict.fromkeys(trimmed, previous)
        trimmed.clear()
        found[timed:] = [each._replace(timestamp=timestamp) for each in found[timed:]]
        timed = len(found)
    timestamp, sized_ms = max(timestamp, base.timestamp), -PAUSE_MS
    for name, stream in machine.streams.items():
        if is_wanted(name):
            record_state(stream, None)
    return found


def group_deletions(moments: Iterable[LastState]) -> Iterator[list[LastState]]:
    """Group deletions, newest first, by the command that probably made them.

    A command deletes without a long pause, and only streams that existed when it began.
    """
    run, newest_id = list[LastState](), 0
    for moment in moments:
        if moment.deletion is not None and moment.deletion.if_idle:
            continue
        is_near = bool(run) and run[-1].timestamp - moment.timestamp <= PAUSE_MS
        if run and not (is_near and newest_id < moment.next_stream_id):
            yield run
            run, newest_id = [], 0
        run.append(moment)
        newest_id = max(newest_id, moment.stream_id)
    if run:
        yield run


@dataclass
class TrimPeriod:
    """The part of the archive in which an existing stream lost records."""

    base: BackupFile
    last_index: int
    timestamp: int
    """Wall time of the last entry of that part, in ms."""
    before_ms: int
    """A time just before the first trim."""
    records: int
    """Approximate number of the removed records."""
    cluster_bytes: int


class ExistingStream(NamedTuple):
    """A stream as the running cluster has it."""

    name: str
    identity: str
    config: Mapping[str, object]
    starts: dict[str, int]
    """The offset of each partition's oldest record."""

    def starts_in(self, machine: StateMachine) -> dict[str, int]:
        """Return `starts` for an earlier state; 0 for what was created later."""
        streams = machine.streams if self.is_in(machine) else {}
        return {name: streams[name].oldest_offset if name in streams else 0 for name in self.starts}

    def is_in(self, machine: StateMachine) -> bool:
        return self.name in machine.streams and machine.streams[self.name].identity == self.identity


def find_trims(
    archive: Archive, existing: ExistingStream, progress: Progress, warnings: list[str]
) -> TrimPeriod | None:
    """Return the trims to undo, if any. Raises BadBackup.

    These are all since the newest backup that precedes one. Earlier periods between backups are
    added until one in which only today's retention settings removed records, or a gap.
    """
    found: TrimPeriod | None = None
    later_starts, limit = existing.starts, None
    try:
        for base, machine in readable_states(archive, warnings):
            starts, is_oldest = existing.starts_in(machine), not existing.is_in(machine)
            if starts != later_starts:
                end = archive.restorable_range(base).last_index
                is_connected = found is not None and end >= found.base.raft_index
                end = end if limit is None else min(end, limit)
                trims, is_routine = None, True
                if found is None or is_connected:
                    trims, is_routine = _trims_after(
                        archive, base, machine, existing, end, progress
                    )
                if found is None:
                    found = trims
                elif not is_connected or (trims is not None and is_routine):
                    time = time_text(trims.before_ms if trims else base.timestamp)
                    warnings.append(
                        f"earlier trims of {existing.name} are not undone: --until {time} restores"
                        " the stream as it was before some of them"
                    )
                    break
                elif trims is not None:
                    found.base, found.before_ms = base, trims.before_ms
                    found.records += trims.records
                    found.cluster_bytes = max(found.cluster_bytes, trims.cluster_bytes)
            if is_oldest or not any(starts.values()):
                break
            later_starts, limit = starts, base.raft_index
    except BadBackup as damage:
        if found is None:
            raise
        warnings.append(f"earlier trims of {existing.name}, if any, are not undone: {damage}")
    return found


def _trims_after(
    archive: Archive,
    base: BackupFile,
    machine: StateMachine,
    existing: ExistingStream,
    end: int,
    progress: Progress,
) -> tuple[TrimPeriod | None, bool]:
    """Replay from `base` to `end`; return the trims, and whether all were routine retention."""
    records, last_index, size, is_routine = 0, 0, 0, True
    timestamp = before_ms = base.timestamp
    first_config = machine.streams[existing.name].config if existing.is_in(machine) else None

    def before_removal(stream: Stream, command: TrimStream | DeleteStream) -> None:
        nonlocal records, last_index, size, is_routine, before_ms
        is_ours = stream.name in existing.starts and existing.is_in(machine)
        if not (is_ours and isinstance(command, TrimStream)):
            return
        if not records:
            before_ms, size = timestamp, _size_of(machine)
        records += command.before - stream.log_start_offset
        last_index = machine.applied_index + 1
        is_routine &= command.stream_id is not None and all(
            stream.number(name) == config.get(name, -1)
            for name in policy.RETENTION
            for config in (existing.config, first_config or existing.config)
        )

    machine.before_removal = before_removal
    for entry in _replay(archive, base, machine, end, progress):
        timestamp = wall_time(entry) or timestamp
    is_cut = end not in (each.raft_index for each in archive.backups if each > base)
    if is_cut and existing.is_in(machine):  # trims that the archive does not reach
        streams = [machine.streams[name] for name in existing.starts if name in machine.streams]
        left = (min(existing.starts[s.name], s.next_offset) - s.oldest_offset for s in streams)
        if count := sum(max(0, each) for each in left):
            before_ms = before_ms if records else timestamp
            records, last_index, size = records + count, end, max(size, _size_of(machine))
    if not records:
        return None, is_routine
    last_ms = max(base.timestamp, time_at(archive, last_index) or 0)
    return TrimPeriod(base, last_index, last_ms, before_ms, records, size), is_routine


def _replay(
    archive: Archive, base: BackupFile, machine: StateMachine, end: int, progress: Progress
) -> Iterator[Entry]:
    chain = archive.chain(base.raft_index)
    progress.restart("searching", sum(each.size for each in chain if each.first <= end))
    return replay_in_memory(archive, machine, end, progress)


def _size_of(machine: StateMachine) -> int:
    return sum(stream.segments.size_bytes for stream in machine.with_staging_streams())
