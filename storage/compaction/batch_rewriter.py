"""The batch rewriter builds batches without the records that compaction removes.

A bitmap (`bitmap.py`) marks the kept records, which stay at their offsets. Equal batches and an
equal bitmap give equal bytes on every node:

- Every offset of the input is covered by one batch of the output.
- A kept record reads as it did: if its new batch has another timestamp, the old batch's becomes the
  record's own.
- A batch that loses nothing, and is compressed or at least PASSED_BYTES_MIN long, only gets a new
  chain and checksum. The others are merged into batches of about MERGED_BYTES.
- A new batch is compressed like the last one it comes from. Another version of the library may give
  other bytes: a replica compares its result with the leader's, and fetches that if they differ.
- A Kafka batch is never merged with others, and its kept records stay as the client sent them.
- With `keeps_positions` a kept record keeps its position in the global order (`position_table.py`).
  Without, it gets that of the last batch that it is merged with, as in builds below feature level
  6.
- A hole goes to the batch of the next record; where there is none, to a batch without records.
"""

from __future__ import annotations

from collections.abc import Iterator

from ..batches.batch import Batch, build_batch, with_chain
from ..batches.codec import CODEC_KAFKA, CODEC_NONE, compress
from ..batches.position_table import CODEC_POSITIONS, PositionRun, with_positions
from ..batches.record import Row, SparseRow, encode_rows, encode_sparse_rows
from ..filesystem import Buffer
from .kafka_batches import filter_kafka_batch

MERGED_BYTES = 64 * 1024
PASSED_BYTES_MIN = 16 * 1024
_ROW_BYTES = 16
"""An upper bound of a row's encoded size beyond its key, value and headers."""


class BatchRewriter:
    """A rewriter that takes consecutive batches and yields their compacted replacements.

    It buffers the kept records of the output batch under construction. After `finish`, the output
    covers exactly the input's offsets, and each batch is chained to the previous one.
    """

    def __init__(self, base_offset: int, chain: bytes, *, keeps_positions: bool = False) -> None:
        self.count = 0
        """The number of records kept so far."""
        self.first_offset: int | None = None
        """The offset of the first record kept."""
        self.chain = chain
        """The digest of the last batch yielded, which the next one carries."""
        self._base_offset = self._end_offset = base_offset
        """The offset range of the output batch under construction."""
        self._rows: list[tuple[int, int, Row]] = []
        """The kept records of the batch under construction: (offset, old batch's timestamp, row).
        """
        self._size = 0
        self._last: Batch | None = None
        """The last input batch that overlaps the batch under construction."""
        self._timestamp = 0
        self._keeps_positions = keeps_positions
        self._runs: list[PositionRun] = []
        """The global-order positions of the records in the batch under construction."""
        self._position = 0, 0
        """The (Raft index, batch number) at the end of the batch under construction."""

    def add(self, batch: Batch, bitmap: Buffer) -> Iterator[Batch]:
        """Consume an input batch and yield the output batches that it completes.

        `bitmap` has one byte for each of the input's records: 1 to keep it.
        """
        assert batch.base_offset == self._end_offset
        assert len(bitmap) == batch.count
        if batch.codec == CODEC_KAFKA and 1 in bitmap:
            yield from self._filter_kafka_batch(batch, bitmap)
            return
        is_whole = batch.count > 0 and 0 not in bitmap
        if is_whole and (batch.size >= PASSED_BYTES_MIN or _codec_of(batch) != CODEC_NONE):
            yield from self._finish_batch(batch.base_offset)
            self.count += batch.count
            if self.first_offset is None:
                self.first_offset = _first_offset(batch)
            yield self._emit(with_chain(batch, self.chain))
            self._base_offset = self._end_offset = batch.next_offset
            return
        if 1 in bitmap:
            offsets, rows = batch.rows()
            runs = iter(batch.places())
            run = next(runs)
            for offset, row, is_kept in zip(offsets, rows, bitmap, strict=True):
                if is_kept:
                    while run[0] <= offset:
                        run = next(runs)
                    yield from self._add_row(offset, row, batch, run[1:])
        self._track_position(batch, (batch.index, batch.number))
        self._end_offset = batch.next_offset

    def _filter_kafka_batch(self, batch: Batch, bitmap: Buffer) -> Iterator[Batch]:
        if self._rows:
            yield from self._finish_batch(batch.base_offset)
        out = filter_kafka_batch(batch, bitmap, self._base_offset, self.chain)
        self.count += out.count
        if self.first_offset is None:
            self.first_offset = _first_offset(out)
        yield self._emit(out)
        self._base_offset = self._end_offset = batch.next_offset
        self._last = None

    def finish(self) -> Iterator[Batch]:
        """Yield the final output batch, unless the output already covers all input offsets."""
        yield from self._finish_batch(self._end_offset)

    def _add_row(
        self, offset: int, row: Row, batch: Batch, position: tuple[int, int]
    ) -> Iterator[Batch]:
        size = _row_size(row)
        is_large = size >= MERGED_BYTES
        if is_large or (self._rows and self._size + size > MERGED_BYTES):
            if offset > batch.base_offset:
                self._track_position(batch, position)
            # A large record gets a batch of its own: an added timestamp or offset could push
            # it over BATCH_BYTES_MAX.
            yield from self._finish_batch(offset)
        self._track_position(batch, position)
        self._extend_positions(offset + 1)
        if self.first_offset is None:
            self.first_offset = offset
        self._rows.append((offset, batch.timestamp, row))
        self._size += size
        self.count += 1
        if is_large:
            yield from self._finish_batch(offset + 1)

    def _track_position(self, batch: Batch, position: tuple[int, int]) -> None:
        if self._last is None:
            self._timestamp = batch.timestamp
        self._last, self._position = batch, position

    def _extend_positions(self, end_offset: int) -> None:
        """Extend the position table to `end_offset`, using the current global-order position."""
        runs = self._runs
        if runs and runs[-1][1:] == self._position:
            runs.pop()
        elif runs and runs[-1][0] == end_offset:
            return
        runs.append((end_offset, *self._position))

    def _finish_batch(self, end_offset: int) -> Iterator[Batch]:
        """Yield the batch under construction, ending before `end_offset`."""
        base_offset, rows, last = self._base_offset, self._rows, self._last
        self._base_offset, self._rows, self._last, self._size = end_offset, [], None, 0
        if end_offset == base_offset:
            return
        assert last is not None
        self._extend_positions(end_offset)
        runs, self._runs = self._runs, []
        timestamp = rows[0][1] if rows else self._timestamp
        span = end_offset - base_offset
        newest = max((each if row[3] is None else row[3] for _, each, row in rows), default=0)
        body = _encode_body(rows, base_offset, timestamp, is_dense=len(rows) == span)
        codec, body = compress(CODEC_NONE if last.codec == CODEC_KAFKA else _codec_of(last), body)
        _, index, number = runs[-1] if self._keeps_positions else (0, last.index, last.number)
        if self._keeps_positions and len(runs) > 1:
            codec, body = codec | CODEC_POSITIONS, with_positions(runs, base_offset, body)
        yield self._emit(
            build_batch(
                body,
                codec=codec,
                count=len(rows),
                span=span,
                base_offset=base_offset,
                timestamp=timestamp,
                max_timestamp=max(timestamp, newest) if rows else timestamp,
                term=last.term,
                index=index,
                number=number,
                chain=self.chain,
            )
        )

    def _emit(self, batch: Batch) -> Batch:
        self.chain = batch.digest()
        return batch


def _first_offset(batch: Batch) -> int:
    if batch.is_dense:
        return batch.base_offset
    return next(batch.records_from(batch.base_offset, few=True)).offset


def _codec_of(batch: Batch) -> int:
    return batch.codec & ~CODEC_POSITIONS


def _encode_body(
    rows: list[tuple[int, int, Row]], base_offset: int, timestamp: int, *, is_dense: bool
) -> bytes:
    dense: list[Row] = []
    sparse: list[SparseRow] = []
    for offset, batch_timestamp, (key, value, headers, own) in rows:
        if own is None and batch_timestamp != timestamp:
            own = batch_timestamp
        if is_dense:
            dense.append((key, value, headers, own))
        else:
            sparse.append((key, value, headers, own, offset - base_offset))
    return encode_rows(dense) if is_dense else encode_sparse_rows(sparse)


def _row_size(row: Row) -> int:
    key, value, headers, _ = row
    size = _ROW_BYTES + len(key or b"") + len(value or b"")
    for name, text in (headers or {}).items():
        # UTF-8 takes at most four bytes a character, msgpack five before each string.
        size += 4 * (len(name) + len(text)) + 10
    return size
