"""The pieces in which a restore sends a saved stream: its records, and then its tables."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from itertools import islice
from typing import Final

from msgspec.structs import replace

from cute_logger.common.dead_letters import ORIGIN
from cute_logger.common.moments import due_header, due_ms
from cute_logger.node.stream_settings import codec_of
from cute_logger.replication.api.jobs import CLOCK_LAG_MS
from cute_logger.replication.model.restores import (
    Piece,
    SavedBatch,
    SavedGap,
    SavedJob,
    SavedKey,
    SavedMarks,
    SavedPosition,
    SavedQueue,
)
from cute_logger.replication.state.jobs.queue import OpenJob
from cute_logger.replication.state.settings import APPEND_BYTES
from cute_logger.storage.batches.record import StoredRecord
from cute_logger.storage.commit_order import PlacedRecord, in_commit_order

from .restore_batches import BatchEncoder, split_into_rounds
from .stream_source import GroupProgress, SavedPartition, SavedStream

PIECE_BYTES: Final = 1 << 20
"""Size of the batches in a piece, unless one is larger."""
PIECE_ROWS: Final = 1_000
PIECE_POSITIONS: Final = 100
"""Number of positions in a piece; each can have kilobytes of metadata."""


class PieceMaker:
    """Makes the pieces of a saved stream, and counts its records meanwhile. Every method blocks."""

    def __init__(self, saved: SavedStream, target: str) -> None:
        self._saved = saved
        self._keeps_metadata = target == saved.stream.name
        """False for a copy: a commit's metadata, such as history's note, describes the original."""
        self.record_count = 0
        self.open_letter_count = 0
        self._due_times: list[dict[int, int | None]] = [
            dict.fromkeys(_untried_delayed_offsets(each)) for each in saved.partitions
        ]
        """For each partition, the times in the records of delayed jobs, once those have passed."""

    def count_records(self) -> None:
        """Only count the records. Raises StorageError."""
        for number, partition in enumerate(self._saved.partitions):
            for _ in self._records(number, partition.end):
                pass

    def pieces(self, staged_ends: Sequence[int]) -> Iterator[Piece]:
        """Yield all pieces, without the records below `staged_ends`. Raises StorageError."""
        yield from _batch_pieces(self._batches(staged_ends))
        partitions = [*enumerate(self._saved.partitions)]
        keys = (key for each in partitions for key in _keys(*each))
        yield from (Piece(keys=some) for some in _chunks(keys, PIECE_ROWS))
        positions = (position for each in partitions for position in _positions(*each))
        if not self._keeps_metadata:
            positions = (replace(position, metadata="") for position in positions)
        yield from (Piece(positions=some) for some in _chunks(positions, PIECE_POSITIONS))
        for number, partition in partitions:
            yield from (Piece(queues=[each]) for each in self._queues(number, partition))
            yield from (Piece(marks=[each]) for each in _marks(number, partition))

    def _batches(self, staged_ends: Sequence[int]) -> Iterator[SavedBatch]:
        """Yield the batches in an order in which each key's records keep theirs."""
        codec = codec_of(self._saved.stream.config)
        encoders = [BatchEncoder(number, end, codec) for number, end in enumerate(staged_ends)]
        merged = in_commit_order(
            {number: self._records(number, end) for number, end in enumerate(staged_ends)}
        )
        records = ((number, record) for number, _, record in merged)
        trimmed = [number for number, each in enumerate(self._saved.partitions) if each.start]
        for batches in split_into_rounds(records, trimmed if len(encoders) > 1 else ()):
            for batch in batches:
                yield from encoders[batch.partition].encode(batch.records)
        for encoder, partition in zip(encoders, self._saved.partitions, strict=True):
            yield from encoder.skip_to(partition.end)

    def _records(self, number: int, start: int) -> Iterator[PlacedRecord]:
        """Yield a partition's records from offset `start` on, and take note of all."""
        partition, due_times = self._saved.partitions[number], self._due_times[number]
        marks = partition.marks
        for placed in partition.placed_records():
            record = placed[1]
            self.record_count += 1
            if marks is not None and ORIGIN in record.headers:
                self.open_letter_count += record.offset not in marks.closed
            if record.offset in due_times:
                due_times[record.offset] = _due_time(record)
            if record.offset >= start:
                yield placed

    def _queues(self, number: int, partition: SavedPartition) -> Iterator[SavedQueue]:
        for progress in partition.groups:
            if progress.jobs is None:
                continue
            read_to = min(progress.read_to, partition.end)
            jobs = (
                self._job(number, offset, job, progress)
                for offset, job in progress.jobs.items()
                if offset < read_to
            )
            yield SavedQueue(number, progress.group, read_to, [*islice(jobs, PIECE_ROWS)])
            for some in _chunks(jobs, PIECE_ROWS):
                yield SavedQueue(number, progress.group, read_to, some)

    def _job(self, number: int, offset: int, job: OpenJob, progress: GroupProgress) -> SavedJob:
        """Return a job as it resumes. One that a worker held is free, and has lost no attempt."""
        if job.lease:
            return SavedJob(offset, job.key, attempts=max(0, job.attempts - 1), turn=job.turn)
        if job.free_at <= progress.clock_ms:
            return SavedJob(offset, job.key, attempts=job.attempts, turn=job.turn)
        due_at = None if job.attempts else self._due_times[number].get(offset)
        if due_at is None:
            due_at = self._saved.timestamp + job.free_at - progress.clock_ms
        due_at = min(due_at + CLOCK_LAG_MS, 2**63 - 1)
        return SavedJob(offset, job.key, due_at, job.attempts, job.turn)


def _untried_delayed_offsets(partition: SavedPartition) -> Iterator[int]:
    for progress in partition.groups:
        for offset, job in (progress.jobs or {}).items():
            if not job.attempts and job.free_at > progress.clock_ms:
                yield offset


def _due_time(record: StoredRecord) -> int | None:
    name = due_header(record.headers)
    try:
        return None if name is None else due_ms(record.headers[name])
    except ValueError:
        return None


def _batch_pieces(batches: Iterable[SavedBatch]) -> Iterator[Piece]:
    waiting: list[SavedBatch] = []
    waiting_bytes = 0
    for batch in batches:
        size = len(batch.body)
        if waiting and (waiting_bytes + size > PIECE_BYTES or len(waiting) == PIECE_ROWS):
            yield Piece(waiting)
            waiting, waiting_bytes = [], 0
        if size > APPEND_BYTES:
            yield Piece(next_batch_bytes=size)
        waiting.append(batch)
        waiting_bytes += size
    if waiting:
        yield Piece(waiting)


def _keys(number: int, partition: SavedPartition) -> Iterator[SavedKey]:
    """Yield the unexpired keys whose appends the copy reaches."""
    for key, appended in partition.stream.keys.decode(partition.keys):
        age_ms = partition.age_ms(appended.log_time)
        first, count = appended.first_offset, appended.count
        if age_ms <= partition.stream.keys.window_ms and first + count <= partition.end:
            yield SavedKey(number, key, first, count, appended.timestamp, appended.digest, age_ms)


def _positions(number: int, partition: SavedPartition) -> Iterator[SavedPosition]:
    for progress in partition.groups:
        position = progress.position
        offset = position.negative_offset if position.offset is None else position.offset
        assert offset is not None
        if partition.below is not None:  # the group has gone on in the records that still exist
            offset = min(offset, partition.end)
        gap = position.missed
        missed = None if gap is None else SavedGap(gap.start, gap.end)
        yield SavedPosition(
            number, progress.group, offset, position.committed_at, position.metadata, missed
        )


def _marks(number: int, partition: SavedPartition) -> Iterator[SavedMarks]:
    if (marks := partition.marks) is None:
        return
    yield SavedMarks(number)
    for offsets in _chunks(marks.closed, PIECE_ROWS):
        dismissed = [each for each in offsets if marks.state_of(each) == "dismissed"]
        resent = [each for each in offsets if marks.state_of(each) == "resent"]
        yield SavedMarks(number, dismissed, resent)


def _chunks[T](rows: Iterable[T], size: int) -> Iterator[list[T]]:
    source = iter(rows)
    while chunk := list(islice(source, size)):
        yield chunk
