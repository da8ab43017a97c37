"""Searching the archive for the last moment before a stream was deleted or trimmed."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import NamedTuple

from cute_logger.replication.model.partitions import partitions_of
from cute_logger.replication.state.machine import StateMachine

from .archive import Archive
from .catalog import BackupFile, BadBackup, load, state_of
from .progress import Progress
from .replaying import replay_in_memory, time_at


class LastMoment(NamedTuple):
    """The last restorable state in which a stream is as wanted."""

    base: BackupFile
    raft_index: int
    timestamp: int
    """The time that selects this moment with `--until`, in ms."""
    stream_id: int
    records: int
    is_exact: bool
    """False if the archive ends here, or has a gap: the stream may have changed afterwards."""


def last_moments(
    archive: Archive,
    name: str,
    progress: Progress,
    is_wanted: Callable[[StateMachine], bool] = lambda _: True,
    last_index: int | None = None,
) -> Iterator[LastMoment]:
    """Yield the last moment of each stream called `name`, newest first. Raises BadBackup.

    `is_wanted` gets states that have such a stream; once false for a stream, it must stay so.
    Entries after `last_index` are ignored.
    """

    def wanted_id(machine: StateMachine) -> int | None:
        stream = machine.streams.get(name)
        return stream.id if stream is not None and is_wanted(machine) else None

    seen = set[int]()
    limit = last_index
    later: tuple[int | None, int | None] | None = None  # `ids` of the next backup
    deleted_at = list[int]()
    for base in reversed(archive.backups):
        if limit is not None and base.raft_index > limit:
            continue
        try:
            machine = state_of(archive.location, load(archive.location, base.name)).machine
        except BadBackup:
            if seen:  # a damaged old backup must not stop the restore of a newer stream
                continue
            raise
        stream = machine.streams.get(name)
        ids = (stream.id if stream else None, wanted_id(machine))
        # A stream may have come and gone between two backups that both lack it.
        may_hide_one = not seen or any(index > base.raft_index for index in deleted_at)
        deleted_at = [
            each.deleted_at for each in machine.removals.deletions_after(0) if each.name == name
        ]
        if ids != later or (stream is None and may_hide_one):
            found = _after(archive, base, machine, name, wanted_id, limit, progress)
            for moment in reversed(found):
                if moment.stream_id not in seen:
                    seen.add(moment.stream_id)
                    yield moment
        later, limit = ids, base.raft_index


def _after(
    archive: Archive,
    base: BackupFile,
    machine: StateMachine,
    name: str,
    wanted_id: Callable[[StateMachine], int | None],
    limit: int | None,
    progress: Progress,
) -> list[LastMoment]:
    """Replay from `base`, whose state is `machine`, and return the last moments, oldest first."""

    def count() -> int:
        streams = (machine.streams[each] for each in partitions_of(machine.streams, name))
        return sum(min(s.segments.count, s.next_offset - s.log_start_offset) for s in streams)

    reached = archive.range_from(base)
    end = reached.last_index if limit is None else min(limit, reached.last_index)
    chain = archive.chain(base.raft_index)
    progress.restart("searching", sum(each.size for each in chain if each.first <= end))
    found, current = [], wanted_id(machine)
    records = 0 if current is None else count()
    for index in replay_in_memory(archive, machine, end, progress):
        previous, current = current, wanted_id(machine)
        if previous is not None and previous != current:
            timestamp = time_at(archive, index) or base.timestamp
            found.append(LastMoment(base, index - 1, timestamp, previous, records, True))
        records = 0 if current is None else count()
    if current is not None:
        timestamp = max(base.timestamp, time_at(archive, end) or 0)
        found.append(LastMoment(base, end, timestamp, current, records, end == limit))
    return found
