"""Received batches that are decoded piece by piece, because their records may be far larger."""

from __future__ import annotations

from bisect import bisect_right
from itertools import accumulate

from ..record import Record
from ..record_memory import RECORD_BYTES, headers_memory, memory_of, prefix_within
from .batches import Cut, ReceivedBatch

SPLITS_MAX = 16
"""Number of pieces beyond which a batch is not worth splitting: each piece decompresses it."""


class UndecodedBatches:
    """The records of a response that have not been decoded yet.

    All sizes are estimates of the memory of decoded records. Methods raise MalformedResponse.
    """

    def __init__(self, batches: bytes, start: int, end: int, *, append_time: bool = False) -> None:
        """The response covers the offsets `[start, end)`; its batches may have others too."""
        self.stored_bytes = len(batches)
        self._batches = memoryview(batches)
        self._position = 0
        """Position in `_batches` of the first batch that is not fully decoded."""
        self._checked_bytes = 0
        """Length of the part of `_batches` whose checksums were verified."""
        self._cut = Cut(start if batches else end, end, None, 0, append_time)
        self._row_overhead = RECORD_BYTES
        """Memory of a record beyond its row's size, as last measured."""

    @property
    def offset(self) -> int:
        """The offset from which records are left."""
        return self._cut.start

    @property
    def is_done(self) -> bool:
        return self._cut.start >= self._cut.end

    def verify(self) -> None:
        """Verify all checksums now, instead of each before its batch is decoded."""
        while self._checked_bytes < len(self._batches):
            self._checked_bytes += ReceivedBatch(self._batches, self._checked_bytes).size

    def decode_batches(self, memory_max: int) -> tuple[list[Record], int]:
        """Decode whole batches up to `memory_max`, at least one; return the records and size."""
        return self._decode(memory_max, splits=False, must_fit=False)

    def decode_records(self, memory_max: int, *, must_fit: bool) -> tuple[list[Record], int]:
        """Like `decode_batches`, but split a first batch that exceeds `memory_max`.

        A piece has at least one record, and the part of the batch that `SPLITS_MAX` implies. If
        that is too much and `must_fit` is set, nothing is decoded.
        """
        return self._decode(memory_max, splits=True, must_fit=must_fit)

    def _decode(self, memory_max: int, *, splits: bool, must_fit: bool) -> tuple[list[Record], int]:
        records: list[Record] = []
        memory = 0
        while (batch := self._next_batch()) is not None:
            body = batch.body()
            expected = len(body) + self._row_overhead * batch.count
            if memory + expected > memory_max:
                if records:
                    break
                if splits:
                    return self._decode_piece(batch, body, memory_max, must_fit=must_fit)
            found = batch.records(body, self._cut)
            size = self._measure(found, len(body) * len(found) // (batch.count or 1))
            if splits and memory + size > memory_max:  # their headers were underestimated
                if records:
                    break
                return self._decode_piece(batch, body, memory_max, must_fit=must_fit)
            records += found
            memory += size
            self._advance(batch, batch.next_offset)
            if memory + size > memory_max:
                break  # the next batch is probably as large, and would be decompressed in vain
        return records, memory

    def _decode_piece(
        self, batch: ReceivedBatch, body: bytes | memoryview, memory_max: int, *, must_fit: bool
    ) -> tuple[list[Record], int]:
        rows = batch.split_rows(body)
        first = batch.rows_before(rows, self._cut.start)
        if first >= len(rows):  # compaction has removed the batch's last records
            self._advance(batch, batch.next_offset)
            return [], 0
        least = max(len(rows[first]) + self._row_overhead, len(body) // SPLITS_MAX)
        if must_fit and least > memory_max:
            return [], 0
        memory_max = max(memory_max, least)
        rows = rows[first : first + memory_max // self._row_overhead]
        sizes = [*accumulate(len(row) + self._row_overhead for row in rows)]
        del rows[bisect_right(sizes, memory_max) :]
        records = batch.records_of_rows(rows, first, self._cut)
        is_last = first + len(rows) == batch.count or len(records) < len(rows)
        size = self._measure(records, sum(map(len, rows)))
        if size > memory_max and len(records) > 1:  # their headers were underestimated
            count = max(1, prefix_within(records, memory_max))
            is_last = is_last and count == len(records)
            del records[count:]
            size = memory_of(records)
        self._advance(batch, batch.next_offset if is_last else records[-1].offset + 1)
        return records, size

    def _measure(self, records: list[Record], rows_bytes: int) -> int:
        """Return the size of `records`, and expect the next ones to have as many headers."""
        overhead = RECORD_BYTES * len(records) + headers_memory(records)
        if records:
            self._row_overhead = overhead // len(records)
        return rows_bytes + overhead

    def _next_batch(self) -> ReceivedBatch | None:
        """Return the first batch that may have records left."""
        while not self.is_done:
            is_checked = self._position < self._checked_bytes
            batch = ReceivedBatch(self._batches, self._position, is_checked=is_checked)
            self._checked_bytes = max(self._checked_bytes, self._position + batch.size)
            if batch.next_offset > self._cut.start:
                return batch
            self._advance(batch, batch.next_offset)
        return None

    def _advance(self, batch: ReceivedBatch, offset: int) -> None:
        """Note that the records of `batch` before `offset` are decoded."""
        cut = self._cut
        if offset >= batch.next_offset:
            self._position += batch.size
        is_last = self._position >= len(self._batches)
        cut.start = cut.end if is_last else min(max(cut.start, offset), cut.end)
