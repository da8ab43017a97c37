"""The records at the offsets that an index has found."""

from __future__ import annotations

import contextlib
from bisect import bisect_left
from collections.abc import Sequence
from functools import partial
from typing import Final

from ...storage.batches.batch import Batch
from ...storage.batches.record import StoredRecord
from ...storage.errors import CorruptBatch, DamagedBatch, OffsetOutOfRange
from ..errors import OffsetTrimmed, unknown_stream
from ..state.stream import Stream
from .parts import MATCH_BYTES, Reader, size_of

FETCH_BYTES: Final = 32 << 20
"""Bytes read to look up the records of one page, about at most."""
ON_LOOP_ROWS: Final = 4_000
"""Records of a batch picked on the event loop, at most: passing over this many takes 0.1 ms."""
_CHUNK: Final = 128
"""Hits whose records are looked up together, so that a batch with many is decoded once."""


class Fetched:
    """The records of hits, about MATCH_BYTES at a time, each batch read once for all its hits."""

    def __init__(self, stream: Stream, reader: Reader) -> None:
        self._bytes_left = FETCH_BYTES
        self._at_hand: Batch | None = None
        """A batch that was read already."""
        self._stream = stream
        self._reader = reader
        self._records: dict[int, StoredRecord | None] = {}
        """Records by offset; None for one that is gone."""

    @property
    def is_spent(self) -> bool:
        """True once as much was read as one page may cost."""
        return self._bytes_left <= 0

    def read_ahead(self, offsets: Sequence[int]) -> None:
        """Read a single hit's batch, on the streams thread; a failure is left to `get`."""
        if len(offsets) == 1:
            with contextlib.suppress(OffsetOutOfRange, DamagedBatch):
                self._at_hand = next(iter(self._reader.read_file(self._stream, offsets[0])), None)

    async def get(self, offsets: list[int], number: int, count: int) -> StoredRecord | None:
        """Return the record at `offsets[number]` unless it is gone; about `count` are wanted."""
        offset = offsets[number]
        if offset not in self._records:
            await self._load(offsets[number : number + max(1, min(count, _CHUNK))])
        return self._records[offset]

    async def _load(self, ahead: list[int]) -> None:
        """Look up the records at the offsets `ahead`, in this order, until enough are held."""
        self._records = {}
        offsets, left = sorted(ahead), MATCH_BYTES
        for offset in ahead:
            if left <= 0:
                return
            if offset in self._records:
                continue
            try:
                batch = await self._batch(offset)
            except OffsetTrimmed:
                self._records[offset] = None
                continue
            self._bytes_left -= batch.size
            start = bisect_left(offsets, batch.base_offset)
            wanted = offsets[start : bisect_left(offsets, batch.next_offset)]
            job = partial(_pick, batch, wanted)
            is_small = batch.count <= ON_LOOP_ROWS and not batch.codec
            picked = job() if is_small else await self._reader.run(job)
            self._records |= dict.fromkeys([offset, *wanted]) | picked
            left -= sum(map(size_of, picked.values()))

    async def _batch(self, offset: int) -> Batch:
        batch = self._at_hand
        if batch is not None and batch.base_offset <= offset < batch.next_offset:
            return batch
        batches = await self._reader.batches(self._stream, offset, 1)
        if not batches:
            raise unknown_stream(self._stream.name)
        return batches[0]


def _pick(batch: Batch, wanted: list[int]) -> dict[int, StoredRecord]:
    try:
        records = batch.records_at(wanted)
    except CorruptBatch:
        return {}
    return {record.offset: record for record in records}
