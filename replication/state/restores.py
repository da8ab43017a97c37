"""Pending restores of streams: the hidden parts, until one command publishes them all.

A restore's batches go to staging streams (`staging.py`), at their original offsets. Its idempotency
keys, positions, jobs and marks go to tables of its own, which no request reads.

A name has one pending restore at most, and one *run* of a command owns it. A new run of the same
source keeps the batches; any other starts over. A restore without a piece for `IDLE_MS` is dropped.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from itertools import pairwise
from typing import Final

import msgspec
from msgspec.structs import replace

from ...common.partitions import stored_partition
from ...storage.numbers import Number
from ..errors import InvalidRequest, Refused
from ..levels import STREAM_RESTORES
from ..model.limits import LIMITS, refusal
from ..model.restores import Piece, SavedJob, SavedKey, SavedPosition, SavedQueue, StreamOutline
from .added_partitions import Addition
from .commands import BeginRestore, Timestamp
from .groups import GroupTable
from .idempotency_keys import AppendRecord, KeyTable
from .jobs import JobTable
from .jobs.letter_marks import LetterMarks
from .jobs.queue import OpenJob, time_after
from .jobs.turns import NO_TURN
from .packed_keys import SizeTotal
from .positions import MissedTombstones, Position, PositionTable
from .settings import has_free_keys
from .stream import Stream

IDLE_MS: Final = 3_600_000
"""Log time without a piece after which a restore is dropped."""
BATCHES_MAX: Final = 2**31
"""Most batches in the entry that publishes a restore: each gets a number of 32 bits there."""


class StagedPartition(msgspec.Struct, frozen=True, array_like=True):
    """The batches that a restore has of one partition."""

    end: Number
    """Offset at which the next batch begins."""
    staging_ids: tuple[Number, ...] = ()
    """The staging streams, by ascending offset."""
    max_timestamp: Timestamp = 0


class RestoreRow(msgspec.Struct, array_like=True, tag=60):
    """A pending restore without its tables. It is also a checkpoint section."""

    name: str
    run: str
    outline: StreamOutline
    staged: list[StagedPartition]
    began_at: Timestamp
    """Log time at which the run began, and from which the ages of keys count back."""
    used_at: Timestamp
    """Log time of the last piece."""
    batch_count: Number = 0
    piece_count: Number = 0
    """Number of pieces of this run."""


class Restore:
    """One pending restore. Its tables use the names that the partitions will have."""

    def __init__(self, row: RestoreRow, key_total: SizeTotal) -> None:
        self.row = row
        self.names = [stored_partition(row.name, number) for number in range(len(row.staged))]
        self.keys: dict[str, KeyTable] = {}
        self.positions = PositionTable()
        self.jobs = JobTable()
        self.marks: dict[str, LetterMarks] = {}
        self._key_total = key_total

    def staging_ids(self) -> Iterator[int]:
        return (each for partition in self.row.staged for each in partition.staging_ids)

    def keys_of(self, name: str) -> KeyTable:
        """Return a partition's keys. The table gets its bounds when it is published."""
        if name not in self.keys:
            self.keys[name] = KeyTable(0, 0)
            self.keys[name].count_in(self._key_total)
        return self.keys[name]

    # ---- checks

    def refusal_of(self, piece: Piece) -> Refused | None:
        """Return a refusal unless all of the piece continues this restore."""
        highest = max((each.partition for each in piece.parts), default=0)
        if highest >= len(self.names):
            detail = f"expected a partition below {len(self.names)}, got {highest}"
            return InvalidRequest(detail, field="partition")
        return (
            self._batch_refusal(piece)
            or self._key_refusal(piece)
            or self._position_refusal(piece)
            or self._queue_refusal(piece)
        )

    def _batch_refusal(self, piece: Piece) -> Refused | None:
        ends: dict[int, int] = {}
        for batch in piece.batches:
            due = ends.get(batch.partition, self.row.staged[batch.partition].end)
            limit = self.row.outline.partitions[batch.partition].end
            end = ends[batch.partition] = batch.base_offset + batch.span
            if batch.base_offset != due or end > limit or batch.count > batch.span:
                return InvalidRequest(
                    f"expected a batch of {self.names[batch.partition]} from offset {due} to at"
                    f" most {limit}, got {batch.count} records from {batch.base_offset} to {end}",
                    field="batches",
                )
        return None

    def _key_refusal(self, piece: Piece) -> Refused | None:
        for key in piece.keys:
            limit = self.row.outline.partitions[key.partition].end
            if (end := key.first_offset + key.count) > limit:
                detail = f"expected the key of an append that ends by offset {limit}, got {end}"
                return InvalidRequest(detail, field="keys")
        return None

    def _position_refusal(self, piece: Piece) -> Refused | None:
        counts: dict[str, int] = {}
        for position in piece.positions:
            name = self.names[position.partition]
            counts[name] = counts.get(name, self.positions.count_in(name)) + 1
            if counts[name] > LIMITS["positions"].most:
                return refusal("positions", STREAM_RESTORES, {"stream": name})
        return None

    def _queue_refusal(self, piece: Piece) -> Refused | None:
        if len({(each.group, each.partition) for each in piece.queues}) < len(piece.queues):
            return InvalidRequest("expected each queue once in a piece", field="queues")
        for queue in piece.queues:
            known = self.jobs.find(queue.group, self.names[queue.partition])
            last = next(reversed(known.open), -1) if known is not None else -1
            limit = self.row.outline.partitions[queue.partition].end
            offsets = [last, *(job.offset for job in queue.jobs), queue.read_to, limit + 1]
            is_same_queue = known is None or known.read_to == queue.read_to
            if not is_same_queue or any(low >= high for low, high in pairwise(offsets)):
                return InvalidRequest(
                    f"expected ascending jobs of the group {queue.group} below one `read_to`, which"
                    f" is at most {limit}",
                    field="queues",
                )
        return None

    # ---- changes

    def add_tables(self, piece: Piece, index: int, term: int, *, wall_ms: int, now: int) -> None:
        """Add all but the batches of a checked piece; `now` is `wall_ms` on the groups' clock."""
        for key in piece.keys:
            self._add_key(key, index, term)
        for position in piece.positions:
            self._add_position(position)
        for queue in piece.queues:
            self._add_jobs(queue, wall_ms, now)
        for saved in piece.marks:
            outline = self.row.outline.partitions[saved.partition]
            retained = range(outline.start, outline.end)
            marks = self.marks.setdefault(self.names[saved.partition], LetterMarks())
            marks.mark((each for each in saved.dismissed if each in retained), is_resent=False)
            marks.mark((each for each in saved.resent if each in retained), is_resent=True)

    def _add_key(self, key: SavedKey, index: int, term: int) -> None:
        """Add a key. Its receipt names this entry: the original's may be another cluster's."""
        table = self.keys_of(self.names[key.partition])
        newest_at = table.time_at(table.count - 1) if table.count else 0
        at = max(newest_at, self._time_of(key.age_ms))
        table.add(
            key.key,
            AppendRecord(key.first_offset, key.count, key.timestamp, term, index, key.digest, at),
        )

    def _time_of(self, age_ms: int) -> int:
        """Return the log time of something that had this age in the copy; 0 would mean none."""
        return max(1, self.row.began_at - age_ms)

    def _add_position(self, saved: SavedPosition) -> None:
        name, gap = self.names[saved.partition], saved.missed
        position = Position(
            saved.offset if saved.offset >= 0 else None,
            saved.committed_at,
            metadata=saved.metadata,
            negative_offset=saved.offset if saved.offset < 0 else None,
            missed=None if gap is None else MissedTombstones(name, gap.start, gap.end),
        )
        self.positions.put(saved.group, name, position)

    def _add_jobs(self, saved: SavedQueue, wall_ms: int, now: int) -> None:
        queue = self.jobs.begin(saved.group, self.names[saved.partition], saved.read_to)

        def opened(job: SavedJob) -> tuple[int, OpenJob]:
            free_at = time_after(now, max(0, job.due_at - wall_ms))
            turn = max(job.turn, queue.last_turn(job.key)) if has_turns and job.key else NO_TURN
            return job.offset, OpenJob(job.key, free_at, job.attempts, turn=turn)

        has_turns = not has_free_keys(self.row.outline.config)
        queue.load(map(opened, saved.jobs))
        queue.free_due_jobs(now)

    # ---- publication

    def incomplete_refusal(self, piece_count: int) -> Refused | None:
        """Return a refusal unless the restore has all offsets, and `piece_count` pieces."""
        row = self.row
        if piece_count != row.piece_count:
            detail = f"expected {row.piece_count}, the number of pieces so far, got {piece_count}"
            return InvalidRequest(detail, field="pieces")
        for name, staged, outline in zip(
            self.names, row.staged, row.outline.partitions, strict=True
        ):
            if staged.end != outline.end:
                detail = f"expected batches of {name} up to offset {outline.end}, got {staged.end}"
                return InvalidRequest(detail, field="pieces")
        return None

    def publish_keys(self, number: int, stream: Stream, log_time: int) -> None:
        """Move the keys of partition `number` to its new stream."""
        if (keys := self.keys.pop(stream.name, None)) is not None:
            keys.window_ms, keys.entries_max = stream.keys.window_ms, stream.keys.entries_max
            keys.expire(log_time)
            stream.keys = keys
        if (age_ms := self.row.outline.partitions[number].forgotten_age_ms) is not None:
            stream.keys.forgotten_until = self._time_of(age_ms)

    def publish_groups(self, groups: GroupTable, timestamp: int) -> None:
        """Move the positions and the jobs to the cluster's table."""
        for group, name, position in self.positions.rows():
            groups.position_table.put(group, name, position)
        queue_keys = self.jobs.queue_keys()
        for group, name in queue_keys:
            queue = self.jobs.move(group, name, groups.jobs)
            groups.commit_finished_jobs(group, name, queue, timestamp)
        groups.jobs.order_loaded(queue_keys)

    def addition(self) -> Addition | None:
        """Return the saved topic's last addition of partitions, by which retries are found."""
        outline = self.row.outline
        if outline.addition_age_ms is None:
            return None
        ends = {
            name: partition.end_before_addition
            for name, partition in zip(self.names, outline.partitions, strict=True)
            if partition.end_before_addition is not None
        }
        return Addition(self.row.name, self._time_of(outline.addition_age_ms), ends)


class RestoreTable:
    """All pending restores, by the name of the stream that each is to become."""

    def __init__(self, key_total: SizeTotal, on_staging_dropped: Callable[[], None]) -> None:
        self.by_name: dict[str, Restore] = {}
        self._key_total = key_total
        self._on_staging_dropped = on_staging_dropped

    def find(self, name: str, run: str) -> Restore | Refused:
        """Return the restore of `name`, if `run` owns it."""
        restore = self.by_name.get(name)
        if restore is None:
            detail = f"no restore of {name} is in progress: it has expired, or was ended"
            return InvalidRequest(detail, field="run")
        if restore.row.run != run:
            return InvalidRequest(f"another restore of {name} has begun", field="run")
        return restore

    def staging_ids(self) -> set[int]:
        return {each for restore in self.by_name.values() for each in restore.staging_ids()}

    def begin(self, command: BeginRestore, log_time: int) -> Restore:
        """Return the run's restore. It has the batches of an earlier run of the same source."""
        earlier = self.by_name.get(command.name)
        if earlier is not None and earlier.row.run == command.run:
            return earlier
        outline = command.outline
        staged = [StagedPartition(each.start) for each in outline.partitions]
        row = RestoreRow(command.name, command.run, outline, staged, log_time, log_time)
        if earlier is not None and _records_of(earlier.row.outline) == _records_of(outline):
            row = replace(row, staged=earlier.row.staged, batch_count=earlier.row.batch_count)
        self.drop(command.name)
        return self.load(row)

    def drop(self, name: str) -> None:
        if (restore := self.by_name.pop(name, None)) is not None:
            for keys in restore.keys.values():
                keys.count_in(None)
            self._on_staging_dropped()

    def drop_all(self) -> None:
        for name in list(self.by_name):
            self.drop(name)

    def expire(self, log_time: int) -> None:
        """Drop the restores that have had no piece for `IDLE_MS`."""
        for name, restore in list(self.by_name.items()):
            if restore.row.used_at + IDLE_MS <= log_time:
                self.drop(name)

    def load(self, row: RestoreRow) -> Restore:
        restore = self.by_name[row.name] = Restore(row, self._key_total)
        return restore


def _records_of(outline: StreamOutline) -> tuple[str, list[tuple[int, int]]]:
    """Return the facts that determine a restore's records."""
    return outline.source, [(each.start, each.end) for each in outline.partitions]


def outline_refusal(outline: StreamOutline) -> Refused | None:
    """Return a refusal if no stream can have this outline."""
    for partition in outline.partitions:
        if partition.start > partition.end:
            detail = f"expected a start of at most {partition.end}, got {partition.start}"
            return InvalidRequest(detail, field="partitions")
        if len(partition.indexes) > (most := LIMITS["indexes"].most):
            detail = f"expected at most {most} indexes, got {len(partition.indexes)}"
            return InvalidRequest(detail, field="partitions")
    return None


def restored_stream(streams: Mapping[str, Stream], name: str, source: str) -> Stream | None:
    """Return the stream `name`, if it was restored from `source`."""
    stream = streams.get(name)
    return stream if stream is not None and stream.restored_from == source else None
