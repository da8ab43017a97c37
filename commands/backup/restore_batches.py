"""The batches in which `cute backup restore-stream` sends a stream's records."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field

from cute_logger.replication.model.restores import SPAN_MAX, SavedBatch
from cute_logger.replication.streams.search.parts import size_of
from cute_logger.storage.batches.batch import BODY_BYTES_MAX
from cute_logger.storage.batches.codec import CODEC_NONE, compress
from cute_logger.storage.batches.record import StoredRecord, encode_rows, encode_sparse_rows
from cute_logger.storage.errors import StorageError

from ..copying import HELD_BYTES_MAX, BufferedKeys

BATCH_RECORDS = 1_000
BATCH_BYTES = 1 << 20
_RECORD_OVERHEAD_BYTES = 200
"""Memory of a buffered record, besides its key, value and headers."""


@dataclass
class PartitionBatch:
    partition: int
    records: list[StoredRecord] = field(default_factory=list)
    size: int = 0
    """Bytes of the keys, values and headers."""


class _Buffers:
    """Each partition's next batch."""

    def __init__(self) -> None:
        self.batches: dict[int, PartitionBatch] = {}
        self.keys = BufferedKeys[int]()
        self.held_bytes = 0

    def add(self, partition: int, record: StoredRecord, size: int) -> None:
        if partition not in self.batches:
            self.batches[partition] = PartitionBatch(partition)
        batch = self.batches[partition]
        batch.records.append(record)
        batch.size += size
        self.keys.add(record.key, partition)
        self.held_bytes += size + _RECORD_OVERHEAD_BYTES

    def has_room(self, partition: int, size: int) -> bool:
        batch = self.batches.get(partition)
        if batch is None:
            return True
        return len(batch.records) < BATCH_RECORDS and batch.size + size <= BATCH_BYTES

    def take(self, *partitions: int) -> list[PartitionBatch]:
        taken = [self.batches.pop(partition) for partition in partitions]
        for batch in taken:
            self.keys.release(batch.partition)
            self.held_bytes -= batch.size + _RECORD_OVERHEAD_BYTES * len(batch.records)
        return taken


def split_into_rounds(
    records: Iterable[tuple[int, StoredRecord]], trimmed: Iterable[int] = ()
) -> Iterator[list[PartitionBatch]]:
    """Yield the partitions' records in rounds of batches. An oversized record has its own batch.

    If a round is stored before the next one begins, each key and each partition keep their order.
    The first record of each `trimmed` partition also keeps its place among all others: it shows
    which of them a removed record may have replaced (`common/trims.py`).
    """
    buffers, not_begun = _Buffers(), set(trimmed)
    for partition, record in records:
        size = size_of(record)
        if partition in not_begun:
            not_begun.remove(partition)
            if buffers.batches:
                yield buffers.take(*buffers.batches)
            yield [PartitionBatch(partition, [record], size)]
            continue
        if (holder := buffers.keys.other_holder(record.key, partition)) is not None:
            yield buffers.take(holder)
        if not buffers.has_room(partition, size):
            yield buffers.take(partition)
        buffers.add(partition, record, size)
        if buffers.held_bytes >= HELD_BYTES_MAX:
            yield buffers.take(*buffers.batches)
    if buffers.batches:
        yield buffers.take(*buffers.batches)


class BatchEncoder:
    """Encodes one partition's records as batches that cover each of its offsets."""

    def __init__(self, partition: int, start: int, codec: int) -> None:
        self._partition = partition
        self._end = start
        """The offset at which the next batch begins."""
        self._codec = codec

    def encode(self, records: Sequence[StoredRecord]) -> Iterator[SavedBatch]:
        """Yield the batches up to the last of the next `records`. Raises StorageError."""
        if records[-1].offset - records[0].offset >= SPAN_MAX:
            middle = len(records) // 2
            yield from self.encode(records[:middle])
            yield from self.encode(records[middle:])
            return
        # A single record may be too large for a batch with holes, which stores its offset.
        if len(records) == 1 or records[-1].offset - self._end >= SPAN_MAX:
            yield from self.skip_to(records[0].offset)
        base_offset, self._end = self._end, records[-1].offset + 1
        body = _encode_body(records, range(base_offset, self._end))
        if len(body) > BODY_BYTES_MAX:
            raise StorageError(
                f"the record at offset {records[0].offset} is too large to keep its timestamp"
            )
        yield SavedBatch(
            self._partition,
            base_offset,
            self._end - base_offset,
            len(records),
            records[0].offset,
            max(each.timestamp for each in records),
            *compress(self._codec, body),
        )

    def skip_to(self, offset: int) -> Iterator[SavedBatch]:
        """Yield batches without records, up to `offset`."""
        while self._end < offset:
            base_offset, self._end = self._end, min(offset, self._end + SPAN_MAX)
            span = self._end - base_offset
            yield SavedBatch(
                self._partition, base_offset, span, 0, 0, 0, CODEC_NONE, encode_sparse_rows([])
            )


def _encode_body(records: Sequence[StoredRecord], offsets: range) -> bytes:
    """Return the body of a batch that covers `offsets`. Each record gets its own timestamp."""
    rows = [(each.key, each.value, dict(each.headers), each.timestamp) for each in records]
    if len(records) == len(offsets):
        return encode_rows(rows)
    deltas = (each.offset - offsets.start for each in records)
    return encode_sparse_rows([(*row, delta) for row, delta in zip(rows, deltas, strict=True)])
