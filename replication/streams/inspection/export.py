"""The records of one stream in a stopped node's folder, including those only in the Raft log."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import dropwhile, takewhile

from cute_logger.storage.batches.batch import Batch
from cute_logger.storage.batches.record import StoredRecord
from cute_logger.storage.batches.segment_reference import is_reference, resolved, source_of
from cute_logger.storage.errors import Damaged
from cute_logger.storage.folder import checkpoint
from cute_logger.storage.folder.node_mark import Succession
from cute_logger.storage.inspection.findings import Finding
from cute_logger.storage.inspection.log_scan import FilePart, LogScan
from cute_logger.storage.inspection.stopped_folder import StoppedFolder
from cute_logger.storage.log.state import LogState
from cute_logger.storage.segments.names import store_path

from ...model.partitions import partitions_of
from ...state import sections
from ...state.batch_cache import BatchCache
from ...state.machine import StateMachine
from ...state.stream import Stream
from .dump import UnknownName
from .survey import log_after_checkpoint, replay


def records(
    folder: StoppedFolder, name: str, fence: Succession | None = None
) -> Iterator[tuple[str | None, StoredRecord]]:
    """Yield the records up to the end of the log, whether or not a majority had them.

    Each comes with its partition, if the stream has several. With a `fence`, yield only the records
    that the new cluster lacks.

    Blocks, and needs memory for the log after the checkpoint. Raises UnknownName, Damaged at the
    first record that cannot be read, and other StorageErrors.
    """
    machine, logs = StateMachine(BatchCache(0), 0), dict[int, LogState]()
    path = checkpoint.path_in(folder.path)
    if folder.files.exists(path):
        logs = sections.restore(checkpoint.read(folder.files, path), machine)
    damages: list[str] = []
    newest = dict[int, list[Batch]]()
    for entry in log_after_checkpoint(folder, machine.applied_index, damages):
        replay(machine, entry)
        for stream_id, unwritten in machine.backlog.take_unwritten().items():
            newest.setdefault(stream_id, []).extend(b for run in unwritten.runs for b in run)
    if name not in machine.streams:
        known = ", ".join(sorted(machine.streams))
        raise UnknownName(f"unknown stream {name}; known streams: {known}")

    def batches_of(stream_id: int, segment: int = 0) -> Iterator[Batch]:
        """Yield a stream's batches; those of the files from the segment at that offset on."""
        yield from _of_files(folder, stream_id, logs.get(stream_id), segment)
        yield from newest.get(stream_id, ())

    def referenced(reference: Batch) -> Iterator[Batch]:
        staging_id, start = source_of(reference)
        later = dropwhile(lambda each: each.base_offset < start, batches_of(staging_id, start))
        return resolved(
            reference, takewhile(lambda each: each.base_offset < start + reference.span, later)
        )

    names = partitions_of(machine.streams, name)
    for stream in [machine.streams[each] for each in names]:
        label, start = stream.name if len(names) > 1 else None, stream.log_start_offset
        for stored in batches_of(stream.id):
            start = max(start, shared_until(fence, stream, stored) if fence else 0)
            if stored.next_offset <= start:
                continue
            for batch in referenced(stored) if is_reference(stored) else [stored]:
                yield from ((label, record) for record in batch.records_from(start))
    if damages:
        raise Damaged(folder.wal_folder, 0, damages[0])


def shared_until(fence: Succession, stream: Stream, batch: Batch) -> int:
    """Return the offset up to which the new cluster has the old one's batch; 0 if not at all.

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


def _of_files(
    folder: StoppedFolder, stream_id: int, log: LogState | None, start: int
) -> Iterator[Batch]:
    scan, log = LogScan(folder.files), log or LogState()
    seams = {each.base_offset: each for each in log.compacted}
    for name, (base_offset, size) in zip(log.names(), log.segments, strict=True):
        if base_offset < start:
            continue
        part = FilePart(store_path(folder.stream_folder(stream_id), *name), 0, size)
        seam = seams.get(base_offset)
        for seen in scan.segment(base_offset, [part], known_durable=size, seam=seam):
            if isinstance(seen, Finding):
                raise Damaged(seen.path, seen.position, seen.reason)
            yield seen.batch
