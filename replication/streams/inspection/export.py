"""The records of one stream in a stopped node's folder, including those only in the Raft log."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from itertools import dropwhile, takewhile
from typing import NamedTuple

from cute_logger.common.partitions import stored_name
from cute_logger.storage.batches.batch import Batch
from cute_logger.storage.batches.record import StoredRecord
from cute_logger.storage.batches.segment_reference import is_reference, resolve_batches, source_of
from cute_logger.storage.commit_order import PlacedRecord, in_commit_order, placed_records
from cute_logger.storage.errors import Damaged, StorageError
from cute_logger.storage.folder.node_mark import Succession
from cute_logger.storage.inspection.findings import Finding
from cute_logger.storage.inspection.log_scan import FilePart, LogScan
from cute_logger.storage.inspection.stopped_folder import StoppedFolder
from cute_logger.storage.log.state import LogState
from cute_logger.storage.segments.names import store_path

from ...model.partitions import partitions_of
from ...state.stream import Stream
from ..disk.given_up import given_up_in
from .dump import UnknownName
from .survey import checkpointed_state, log_after_checkpoint, replay


class ExportedRecord(NamedTuple):
    """A record. Only those of a stream with several partitions have a partition and an index."""

    record: StoredRecord
    partition: str | None = None
    raft_index: int | None = None


class Export:
    """Reads a stopped node's streams up to the end of its Raft log, committed or not."""

    def __init__(self, folder: StoppedFolder, until: int | None = None) -> None:
        """Replay the log after the checkpoint in memory, up to the Raft index `until` if given.

        Blocks; raises StorageError.
        """
        self._folder = folder
        machine, self._logs = checkpointed_state(folder)
        self.machine = machine
        self._given_up = given_up_in(folder, machine.cluster_id)
        self._damages: list[str] = []
        self._newest: dict[int, list[Batch]] = {}
        for entry in log_after_checkpoint(folder, machine.applied_index, self._damages):
            if until is not None and entry.index > until:
                break
            replay(machine, entry)
            for stream_id, unwritten in machine.backlog.take_unwritten().items():
                batches = (batch for run in unwritten.runs for batch in run)
                self._newest.setdefault(stream_id, []).extend(batches)

    def records(
        self, name: str, fence: Succession | None = None, last: Mapping[str, int] | None = None
    ) -> Iterator[ExportedRecord]:
        """Yield a stream's records in commit order.

        With a `fence`, yield only those that the new cluster lacks. `last` limits the scan to that
        many offsets at the end of each partition. Blocks. Raises UnknownName and StorageError. A
        partition ends at its first record that cannot be read, and Damaged is raised at the end.
        """
        streams = self.machine.streams
        stored = stored_name(name)
        if stored not in streams:
            raise UnknownName(f"unknown stream {name}; known streams: {', '.join(sorted(streams))}")
        errors: list[StorageError] = []

        def readable_records(stream: Stream) -> Iterator[PlacedRecord]:
            try:
                yield from self._partition_records(stream, fence, last)
            except StorageError as error:
                errors.append(error)

        names = partitions_of(streams, name) or [stored]
        partitions = {each: readable_records(streams[each]) for each in names}
        for partition, (index, _), record in in_commit_order(partitions):
            if len(partitions) > 1:
                yield ExportedRecord(record, partition, index)
            else:
                yield ExportedRecord(record)
        if errors:
            raise errors[0]
        if self._damages:
            raise Damaged(self._folder.wal_folder, 0, self._damages[0])

    def record_at(self, stream: Stream, offset: int) -> StoredRecord | None:
        """Return a partition's record; None if it was removed. Blocks; raises StorageError."""
        last = {stream.name: stream.next_offset - offset}
        for _, record in self._partition_records(stream, None, last):
            return record if record.offset == offset else None
        return None

    def _partition_records(
        self, stream: Stream, fence: Succession | None, last: Mapping[str, int] | None
    ) -> Iterator[PlacedRecord]:
        start = self._given_up.start_of(stream)
        if last is not None:
            start = max(start, stream.next_offset - last.get(stream.name, 0))
        for stored in self._batches(stream.id, start):
            start = max(start, shared_until(fence, stream, stored) if fence else 0)
            if stored.next_offset <= start:
                continue
            for batch in self._referenced_batches(stored) if is_reference(stored) else [stored]:
                yield from placed_records(batch, start, batch.next_offset)

    def _batches(self, stream_id: int, start: int) -> Iterator[Batch]:
        """Yield a stream's batches, beginning with the segment that holds offset `start`."""
        log = self._logs.get(stream_id, LogState())
        first = max((base for base, _ in log.segments if base <= start), default=0)
        first = max(first, self._given_up.end_of(stream_id))
        yield from _batches_in_files(self._folder, stream_id, log, first)
        yield from self._newest.get(stream_id, ())

    def _referenced_batches(self, reference: Batch) -> Iterator[Batch]:
        staging_id, start = source_of(reference)
        later = dropwhile(lambda each: each.base_offset < start, self._batches(staging_id, start))
        end = start + reference.span
        return resolve_batches(reference, takewhile(lambda each: each.base_offset < end, later))


def shared_until(fence: Succession, stream: Stream, batch: Batch) -> int:
    """Return the offset up to which the old cluster's `batch` is also in the new cluster.

    Return 0 if the clusters share none of its records.

    Compaction merges batches from before and after the site failover. Their global positions give
    the Raft indexes, and the stream's epochs give the terms. Raises CorruptBatch.
    """
    if fence.shares(batch.index, batch.term):
        return batch.next_offset
    terms = stream.epochs.terms
    if not terms or terms[0].term > fence.last_term:
        return 0
    by_index = max((end for end, at, _ in batch.places() if at <= fence.last_index), default=0)
    end = min([by_index, *(each.offset for each in terms if each.term > fence.last_term)])
    return end if end > batch.base_offset else 0


def _batches_in_files(
    folder: StoppedFolder, stream_id: int, log: LogState, start: int
) -> Iterator[Batch]:
    scan = LogScan(folder.files)
    seams = {each.base_offset: each for each in log.compacted}
    for name, (base_offset, size) in zip(log.names(), log.segments, strict=True):
        if base_offset < start:
            continue
        part = FilePart(store_path(folder.stream_folder(stream_id), *name), 0, size)
        seam = seams.get(base_offset)
        for seen in scan.scan_segment(base_offset, [part], known_durable=size, seam=seam):
            if isinstance(seen, Finding):
                raise Damaged(seen.path, seen.position, seen.reason)
            yield seen.batch
