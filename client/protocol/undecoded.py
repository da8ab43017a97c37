"""Received batches that are decoded piece by piece, because their records may be far larger."""

from __future__ import annotations

from ..record import Record
from ..record_memory import RECORD_BYTES, headers_memory
from .batches import Cut, ReceivedBatch


class UndecodedBatches:
    """The records of a response that have not been decoded yet.

    All sizes are estimates of the memory of decoded records. Methods raise MalformedResponse.
    """

    def __init__(self, batches: bytes, start: int, end: int) -> None:
        """The response covers the offsets `[start, end)`; its batches may have others too."""
        self._batches = memoryview(batches)
        self._position = 0
        """Position in `_batches` of the first batch that is not decoded."""
        self._cut = Cut(start if batches else end, end, None, 0)
        self._row_overhead = RECORD_BYTES
        """Memory of a record beyond its row's size, as last measured."""

    @property
    def offset(self) -> int:
        """The offset from which records are left."""
        return self._cut.start

    @property
    def is_done(self) -> bool:
        return self._cut.start >= self._cut.end

    def decode(self, memory_max: int) -> list[Record]:
        """Decode whole batches up to `memory_max`, at least one."""
        records: list[Record] = []
        memory = 0
        while (batch := self._next_batch()) is not None:
            body = batch.body()
            if records and memory + len(body) + self._row_overhead * batch.count > memory_max:
                break
            found = batch.records(body, self._cut)
            size = self._measure(found, len(body) * len(found) // (batch.count or 1))
            records += found
            memory += size
            self._advance(batch)
            if memory + size > memory_max:
                break  # the next batch is probably as large, and would be decompressed in vain
        return records

    def _measure(self, records: list[Record], rows_bytes: int) -> int:
        """Return the size of `records`, and expect the next ones to have as many headers."""
        overhead = RECORD_BYTES * len(records) + headers_memory(records)
        if records:
            self._row_overhead = overhead // len(records)
        return rows_bytes + overhead

    def _next_batch(self) -> ReceivedBatch | None:
        """Return the first batch that may have records left."""
        while not self.is_done:
            batch = ReceivedBatch(self._batches, self._position)
            if batch.next_offset > self._cut.start:
                return batch
            self._advance(batch)
        return None

    def _advance(self, batch: ReceivedBatch) -> None:
        cut = self._cut
        self._position += batch.size
        is_last = self._position >= len(self._batches)
        cut.start = cut.end if is_last else min(max(cut.start, batch.next_offset), cut.end)
