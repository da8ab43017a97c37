"""The steps in which a secondary index is built, and the limits of one step."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import Final, Protocol, TypeAlias

from cute_logger.storage.batches.batch import Batch
from cute_logger.storage.batches.kafka import UNREADABLE
from cute_logger.storage.batches.record import StoredRecord, row_size
from cute_logger.storage.errors import CorruptBatch
from cute_logger.storage.indexes.value_tree import Witness
from cute_logger.storage.indexes.values import Source, is_placeholder

from ...runtime import clock
from ...state.stream import Stream
from .files import IndexRef

STEP_BYTES: Final = 1 << 20
"""Decompressed bytes after which a step starts no further batch."""
STEP_VALUES: Final = 32_000
"""Number of extracted values at which an indexing step ends, even inside a batch."""
_SLICE_BYTES: Final = 16 << 10
"""Size of the slices of records from which an array index extracts values at a time."""
_YIELD_RECORDS: Final = 100


@dataclass(frozen=True, slots=True)
class ReadStep:
    """A step that gives `Content.process_batches` the batches of `[offset, end)`."""

    offset: int
    end: int
    undecodable: dict[int, str] = field(default_factory=dict, compare=False)
    """The reason that each undecodable batch failed, by base offset; filled in by the step."""


@dataclass(frozen=True, slots=True)
class JobStep:
    """A step that runs `job` on the index thread, then `done` on the loop."""

    job: Callable[[], object]
    done: Callable[[object], None] = lambda _: None


Plan: TypeAlias = ReadStep | JobStep | None


class Content(Protocol):
    """One secondary index or set of key filters, as the indexer drives it.

    If `process_batches` or a job raises, the index stays usable and the step is retried.
    """

    stream: Stream
    ref: IndexRef
    name: str

    @property
    def pending_bytes(self) -> int:
        """Memory that `flush` would free."""

    def plan(self, now: float) -> Plan:
        """Return the next step, on the loop; None if nothing is due."""

    def process_batches(self, batches: Sequence[Batch], read: ReadStep) -> object:
        """Process the batches that were read, on the index thread."""

    def on_processed(self, result: object, read: ReadStep, now: float) -> None:
        """Handle the result of `process_batches`, on the loop."""

    def flush(self) -> None:
        """Make the next steps write the entries that are buffered in memory."""

    def forget(self) -> None:
        """Reset the index to the start of the stream, because its files are being removed."""


def feed_records(
    batches: Sequence[Batch],
    read: ReadStep,
    source: Source,
    take: Callable[[Sequence[StoredRecord]], int],
) -> tuple[int, Witness | None]:
    """Pass one step's records to `take`, which returns how many values it extracted.

    Return the offset after the last record passed, and the term and Raft index of its batch.
    """
    size = values = 0
    reached = yielded_at = read.offset
    witness = None
    for batch in batches:
        if size >= STEP_BYTES or values >= STEP_VALUES or reached >= read.end:
            break
        records, body_bytes = _records_of(batch, read)
        size, witness = size + body_bytes, (batch.term, batch.index)
        is_sliced = source.is_array and body_bytes > _SLICE_BYTES
        for part in _slices(records) if is_sliced else (records,):
            if values >= STEP_VALUES:
                return part[0].offset, witness
            values += take(part)
        reached = min(batch.next_offset, read.end)
        if reached - yielded_at >= _YIELD_RECORDS or batch.codec:
            clock.sleep(0)  # lets a waiting thread take the GIL
            yielded_at = reached
    return reached, witness


def _records_of(batch: Batch, read: ReadStep) -> tuple[list[StoredRecord], int]:
    """Return the batch's records that `read` asks for, and its decompressed size."""
    try:
        body = batch.unpacked()
        records = batch.records(body)
    except CorruptBatch as error:
        read.undecodable[batch.base_offset] = error.reason
        return [], 0  # these are the bytes as appended, so no node can decode them
    if batch.codec and records and is_placeholder(records[0]):
        read.undecodable[batch.base_offset] = records[0].headers[UNREADABLE]
    if batch.base_offset < read.offset or batch.next_offset > read.end:
        records = [record for record in records if read.offset <= record.offset < read.end]
    return records, len(body)


def _slices(records: list[StoredRecord]) -> Iterator[list[StoredRecord]]:
    """Yield the records in slices of about `_SLICE_BYTES`, none of them empty."""
    start = size = 0
    for end, record in enumerate(records, 1):
        size += row_size((None, record.value, record.headers, None))
        if size >= _SLICE_BYTES or end == len(records):
            yield records[start:end]
            start, size = end, 0
