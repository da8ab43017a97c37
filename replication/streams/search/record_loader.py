"""Loading and caching of the records at the offsets that an index has found."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Awaitable, Callable, Hashable, Mapping, Sequence
from functools import partial
from typing import Final, TypeAlias

from cute_logger.storage.batches.batch import BODY_BYTES_MAX, Batch, without_compression
from cute_logger.storage.batches.codec import CODEC_KAFKA
from cute_logger.storage.batches.kafka import UNREADABLE, decompressed_size
from cute_logger.storage.batches.record import StoredRecord
from cute_logger.storage.errors import CorruptBatch, DamagedBatch, OffsetOutOfRange

from ...errors import OffsetTrimmed, unknown_stream
from ...state.stream import Stream
from .parts import MATCH_BYTES, OnRead, Reader, size_of

FETCH_BYTES: Final = 32 << 20
"""Approximate limit on the cost of loading and checking one page, in decompressed bytes."""
STEP_BYTES: Final = 4 << 20
"""Decompressed bytes scanned in one step, on the event loop or the streams thread."""
ON_LOOP_BATCH_BYTES: Final = 1 << 20
"""Size of the largest batch from which records are extracted on the event loop."""
ON_LOOP_ROWS: Final = 4_000
"""Maximum records in a batch that is read on the event loop: skipping this many takes 0.1 ms."""
CACHE_BYTES: Final = 16 << 20
"""Memory budget of the `RecordCache`."""
_RECORD_BYTES: Final = 600
"""Memory overhead of a decoded record with a few headers."""
CHUNK: Final = 128
"""Number of hits loaded together, so that a batch with several is decoded only once."""
KNOWN_MAX: Final = 100_000
"""Maximum number of records in `KnownMatches`, for all searches together."""
_SEARCH_WEIGHT: Final = 4
"""Memory that `KnownMatches` needs for one more search, in records."""

Sized: TypeAlias = tuple[StoredRecord, int]
"""A record and its `size_of`."""


class RecordCache:
    """A cache of the records that searches have found recently, for all streams.

    An aggregate is loaded repeatedly, and each of its events is in a different batch. Finding a
    record in its batch costs ten times as much as the rest of the search.
    """

    def __init__(self) -> None:
        self._young: dict[tuple[int, int], Sized] = {}
        self._old: dict[tuple[int, int], Sized] = {}
        self._young_bytes = 0
        self._swaps = 0

    def get(self, stream_id: int, offsets: Sequence[int], swaps: int) -> dict[int, Sized]:
        """Return the cached records among `offsets`, by offset.

        `swaps` is `Reader.swaps`; if it has changed, compaction has run and the cache is cleared.
        """
        if swaps != self._swaps:  # compaction has removed some
            self._young, self._old, self._young_bytes, self._swaps = {}, {}, 0, swaps
        young, old = self._young, self._old
        found = {offset: each for offset in offsets if (each := young.get((stream_id, offset)))}
        if len(found) < len(offsets):
            aged = {
                offset: each for offset in offsets if (each := old.pop((stream_id, offset), None))
            }
            self.store(stream_id, aged, swaps)
            found |= aged
        return found

    def may_have(self, stream_id: int, offset: int) -> bool:
        """Return whether `get` will probably find the record. Any thread may call this."""
        return (stream_id, offset) in self._young or (stream_id, offset) in self._old

    def store(self, stream_id: int, records: Mapping[int, Sized | None], swaps: int) -> None:
        """Cache `records`, unless a compaction has cleared the cache since they were read."""
        for offset, each in records.items() if swaps == self._swaps else ():
            if each is None or each[1] > CACHE_BYTES >> 10 or (stream_id, offset) in self._young:
                continue
            if self._young_bytes >= CACHE_BYTES // 2:
                self._young, self._old, self._young_bytes = {}, self._young, 0
            self._young[stream_id, offset] = each
            self._young_bytes += each[1] + _RECORD_BYTES


class KnownMatches:
    """The records that recent searches have checked and found to match, each with its mark.

    A record never changes, so a repeated search, or its next page, need not parse it again. A mark
    identifies the index entry at which the search returns the record: an array has many.
    """

    def __init__(self) -> None:
        self._marks: dict[Hashable, dict[int, int]] = {}
        self._with_mismatch: set[Hashable] = set()
        self._count = 0

    def had_mismatch(self, search: Hashable) -> bool:
        """Return whether a known match of `search` may be one only because of a value's type."""
        return search in self._with_mismatch

    def get(self, search: Hashable, offsets: Sequence[int]) -> dict[int, int]:
        """Return the marks of the known matches among `offsets`, by offset."""
        marks = self._marks.get(search)
        return {offset: marks[offset] for offset in offsets if offset in marks} if marks else {}

    def store(
        self, search: Hashable, marks: Mapping[int, int], *, has_mismatch: bool = False
    ) -> None:
        """Remember matches of `search`; if there is no room, forget all earlier ones."""
        if self._count + len(marks) > KNOWN_MAX:
            self._marks, self._count = {}, 0
            self._with_mismatch.clear()
        self._count += len(marks) + _SEARCH_WEIGHT
        self._marks.setdefault(search, {}).update(marks)
        if has_mismatch:
            self._with_mismatch.add(search)


class RecordLoader:
    """Loads the records of index hits, about `MATCH_BYTES` at a time, reading each batch once."""

    def __init__(
        self, stream: Stream, reader: Reader, cache: RecordCache, on_read: OnRead | None = None
    ) -> None:
        self.records: dict[int, Sized | None] = {}
        """The most recently loaded records, by offset; None for a record that no longer exists."""
        self._stream = stream
        self._reader = reader
        self._cache = cache
        self._on_read = on_read
        self._bytes_left = FETCH_BYTES
        self._room = MATCH_BYTES
        self._on_loop_bytes = 0
        """Bytes of batches scanned since the search last yielded the event loop."""
        # The indexer has decoded every hit's batch; only an UNREADABLE index lists placeholders.
        self._is_decodable = not any(UNREADABLE in each.on for each in stream.indexes.values())

    @property
    def is_budget_spent(self) -> bool:
        """True once the page's read budget is used up."""
        return self._bytes_left <= 0

    def charge(self, cost: int) -> None:
        """Subtract the `cost` of checking loaded records from the page's read budget."""
        self._bytes_left -= cost

    async def load(
        self,
        offsets: Sequence[int],
        run: Callable[[Callable[[], None]], Awaitable[None]] | None = None,
    ) -> None:
        """Load the record at `offsets[0]`, and as many of the following as is cheap.

        `run` replaces `Reader.run_in_turn`.
        """
        run = run or self._reader.run_in_turn
        stream, reader, swaps = self._stream, self._reader, self._reader.swaps
        ahead = offsets[:CHUNK]
        self.records = {offset: None for offset in ahead if offset < stream.log_start_offset}
        if self._on_read is None:  # a cached record has no batch
            self.records = self._cache.get(stream.id, ahead, swaps) | self.records
        missing = [offset for offset in ahead if offset not in self.records]
        if not missing:
            return
        self._room, first = MATCH_BYTES, ahead[0]
        self._load_in_order(missing, self._from_memory)
        if first not in self.records:
            self._on_loop_bytes = 0
            await run(partial(self._load_in_order, missing, self._from_file))
        if first not in self.records:  # it is in no file yet, damaged, or trimmed just now
            try:
                batches = await reader.batches(stream, first, 1)
            except OffsetTrimmed:
                self.records[first] = None
                return
            if not batches:
                raise unknown_stream(stream.name)
            await run(partial(self._load_from_batch, batches[0], sorted(missing), first))
        if self._on_read is None:
            self._cache.store(stream.id, self.records, swaps)

    def load_from_file(self, offset: int) -> None:
        """Try to load one record, on the streams thread; on failure, `load` tries again later."""
        self._load_in_order([offset], self._from_file)

    def _load_in_order(self, ahead: Sequence[int], read: Callable[[int], Batch | None]) -> None:
        """Load the records at `ahead` in order, until a budget is used up or `read` misses."""
        offsets, step_end = sorted(ahead), self._bytes_left - STEP_BYTES
        for number, offset in enumerate(ahead):
            if number and (self._room <= 0 or self._bytes_left <= step_end):
                return
            if offset not in self.records:
                if (batch := read(offset)) is None:
                    return
                self._load_from_batch(batch, offsets, offset)

    def _load_from_batch(self, batch: Batch, offsets: list[int], offset: int) -> None:
        """Load the records of `batch` that are among the sorted `offsets`.

        `offset`, for which the batch was read, is marked as gone if the batch lacks it.
        """
        start = bisect_left(offsets, batch.base_offset)
        wanted = offsets[start : bisect_left(offsets, batch.next_offset, start)]
        for each in (offset, *wanted):
            self.records[each] = None
        try:
            if self._on_read is not None:
                self._on_read([batch], wanted)
            if batch.codec == CODEC_KAFKA:
                self._bytes_left -= decompressed_size(batch.body, BODY_BYTES_MAX)
            else:
                batch = without_compression(batch, batch.unpacked()) if batch.codec else batch
                self._bytes_left -= batch.size
            records = batch.records_at(wanted, is_decodable=self._is_decodable)
        except CorruptBatch:
            return  # these are the bytes as appended, so no node can decode them
        for record in records:
            size = size_of(record)
            self.records[record.offset] = record, size
            self._room -= size

    def _from_memory(self, offset: int) -> Batch | None:
        batch = next(iter(self._reader.cached(self._stream, offset, 1)), None)
        if batch is None or batch.codec or batch.count > ON_LOOP_ROWS:
            return None
        self._on_loop_bytes += batch.size
        is_cheap = batch.size <= ON_LOOP_BATCH_BYTES and self._on_loop_bytes <= STEP_BYTES
        return batch if is_cheap else None

    def _from_file(self, offset: int) -> Batch | None:
        try:
            return next(iter(self._reader.read_file(self._stream, offset)), None)
        except OffsetOutOfRange, DamagedBatch:
            return None
