"""The parts of a search: its reader, a page with room, records looked up by offset."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Final, NamedTuple, Protocol, TypeVar

from ...storage.batches.batch import Batch
from ...storage.batches.record import StoredRecord
from ...storage.errors import CorruptBatch
from ...storage.indexes.tree_entries import Hit
from ...storage.indexes.values import Find
from ..errors import OffsetTrimmed, unknown_stream
from ..state.stream import Stream
from .terms import Terms

T = TypeVar("T")

FETCH_BYTES: Final = 32 << 20
"""Bytes read to look up the records of one page, about at most."""
MATCH_BYTES: Final = 2 << 20
"""Bytes of records held at a time: a compressed batch may unpack to a lot."""
ON_LOOP_BYTES: Final = 64 << 10
"""Bytes decoded on the event loop; more go to a worker thread."""
ON_LOOP_ROWS: Final = 4_000
"""Records of a batch picked on the event loop, at most: passing over this many takes 0.1 ms."""
_CHUNK: Final = 128
"""Hits whose records are looked up together, so that a batch with many is decoded once."""


class Reader(Protocol):
    """The reads that a search awaits."""

    async def batches(self, stream: Stream, offset: int, bytes_max: int) -> list[Batch]:
        """Return whole batches from `offset` on; none if the stream is gone. OffsetTrimmed."""

    async def run(self, job: Callable[[], T]) -> T:
        """Run `job` on the streams thread."""

    def read_file(self, stream: Stream, offset: int) -> list[Batch]:
        """Return the batch that holds `offset`, if a file has it; on the streams thread.

        Raises OffsetOutOfRange, DamagedBatch.
        """


@dataclass(slots=True)
class FilterCounts:
    """Segments that filters were asked about and ruled out, since the node started."""

    looked_at: int = 0
    skipped: int = 0


class Part(NamedTuple):
    """Some records, and the offset at which to go on; None at the end."""

    records: list[StoredRecord]
    offset: int | None


@dataclass(slots=True)
class Page:
    """Room for the records of one page."""

    limit: int
    bytes_max: int
    records: list[StoredRecord] = field(default_factory=list)
    size: int = 0

    @property
    def is_full(self) -> bool:
        return len(self.records) >= self.limit or (self.size >= self.bytes_max and self.size > 0)

    def take(self, record: StoredRecord) -> bool:
        """Add the record; False if there is no room for it."""
        size = size_of(record)
        if self.records and (len(self.records) >= self.limit or self.size + size > self.bytes_max):
            return False
        self.records.append(record)
        self.size += size
        return True


class Fetched:
    """The records of hits, about MATCH_BYTES at a time, each batch read once for all its hits."""

    def __init__(self, stream: Stream, reader: Reader) -> None:
        self.bytes_left = FETCH_BYTES
        self.at_hand: Batch | None = None
        """A batch that was read already."""
        self._stream = stream
        self._reader = reader
        self._records: dict[int, StoredRecord | None] = {}
        """Records by offset; None for one that is gone."""

    async def get(self, hits: Sequence[Hit], number: int, count: int) -> StoredRecord | None:
        """Return the record of hit `number` unless it is gone; about `count` hits are wanted."""
        offset = hits[number].offset
        if offset not in self._records:
            ahead = hits[number : number + max(1, min(count, _CHUNK))]
            await self._load([hit.offset for hit in ahead])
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
            self.bytes_left -= batch.size
            start = bisect_left(offsets, batch.base_offset)
            wanted = offsets[start : bisect_left(offsets, batch.next_offset)]
            job = partial(_pick, batch, wanted)
            is_small = batch.count <= ON_LOOP_ROWS and not batch.codec
            picked = job() if is_small else await self._reader.run(job)
            self._records |= dict.fromkeys([offset, *wanted]) | picked
            left -= sum(map(size_of, picked.values()))

    async def _batch(self, offset: int) -> Batch:
        batch = self.at_hand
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


def matches(
    batches: Iterable[Batch], offsets: range, find: Find, terms: Terms, *, is_down: bool = False
) -> tuple[list[StoredRecord], int]:
    """Return the matches at `offsets`, up to MATCH_BYTES or a record more, and their reach.

    With `is_down` the newest come first, as the batches have to.
    """
    found: list[StoredRecord] = []
    left = MATCH_BYTES
    for batch in batches:
        try:
            body = batch.unpacked()
            if terms.needle is not None and terms.needle not in bytes(body):
                continue
            records = batch.records(body)
        except CorruptBatch:
            continue  # its bytes are those that were appended: nobody can read records from them
        for record in reversed(records) if is_down else records:
            if record.offset in offsets:
                value = find(record)
                if value is not None and terms.accept(value):
                    found.append(record)
                    left -= size_of(record)
                    if left < 0:
                        return found, record.offset if is_down else record.offset + 1
    return found, offsets.start if is_down else offsets.stop


def size_of(record: StoredRecord) -> int:
    headers = sum(len(name) + len(text) for name, text in record.headers.items())
    return len(record.key or b"") + len(record.value or b"") + headers
