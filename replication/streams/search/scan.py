"""The base of all searches: one page, filled from index hits and by scanning.

An index is only a hint: every hit is loaded and checked against its record, so stale entries
(trimmed, compacted away) and truncated values do no harm. Records that it does not cover yet are
scanned, so results are correct while it is being built, and never miss the newest records.

A page ends at `limit` records, or when its cost budget is used up. It may then be short or even
empty, and its cursor continues from there. No cursor means that there are no more results. All
awaits go through `Reader`, so that a simulator can drive a search.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Hashable, Sequence
from contextlib import suppress
from functools import partial
from typing import Final, NamedTuple, TypeVar

from cute_logger.storage.batches.batch import Batch
from cute_logger.storage.batches.record import StoredRecord
from cute_logger.storage.indexes.value_tree import BadIndex
from cute_logger.storage.indexes.values import DECODED_BYTES_MAX, Source

from ...errors import OffsetTrimmed, unknown_stream
from ...runtime.mapped_reads import MappedReads
from ...state.stream import Stream
from .parts import (
    JOB_COST,
    NO_HINTS,
    ON_LOOP_BYTES,
    VALUE_COST,
    Page,
    Part,
    Predicate,
    Reader,
    ScanResult,
    is_match,
    matches,
)
from .record_loader import CHUNK, KnownMatches, RecordCache, RecordLoader

T = TypeVar("T")

SCAN_BYTES: Final = 8 << 20
"""Approximate cost limit of a page of a scan: decompressed bytes, plus VALUE_COST per value."""
VISITS_MAX: Final = 20_000
"""Approximate limit on the index entries visited or sought for one page."""
ROUNDS: Final = (1, 32, 1_024)
"""Minimum number of hits in each successive look-up of one page.

Further rounds run only while hits fail to match. Without them, a page of one record would end at
the first of a million hits that were compacted away.
"""
PIECE_BYTES: Final = 256 << 10
ON_LOOP_PARSED_BYTES: Final = 256 << 10
"""Bytes that a search parses on the event loop before it moves to a worker thread.

They count once for each source, and `_ARRAY_WEIGHT` times for an array.
"""
ON_LOOP_HITS: Final = 256
"""Maximum number of consecutive entries that a search reads from a tree on the event loop."""
_ARRAY_WEIGHT: Final = 4
_NO_MATCH: Final = -1
"""The verdict on a record that is gone or does not match. No hash, and so no mark, equals it."""


class SearchContext(NamedTuple):
    """The parts of a node that its searches share."""

    reader: Reader
    cache: RecordCache
    known: KnownMatches
    mapped: MappedReads | None
    """None if trees must not be read on the event loop."""


class Scan:
    """One page of one search on one stream."""

    _hints = NO_HINTS
    _pieces_a_read = 1

    def __init__(
        self,
        stream: Stream,
        wanted: Predicate,
        page: Page,
        shared: SearchContext,
        identity: Hashable,
    ) -> None:
        """Prepare one page. Searches with the same `identity` must have the same stream and
        predicate; with None, no matches are remembered.
        """
        self.stream = stream
        self.page = page
        self._wanted = wanted
        self._reader, cache, self._known, self._mapped = shared
        self._identity = identity
        self._left_bytes = SCAN_BYTES
        self._fetched = RecordLoader(stream, self._reader, cache)
        self._misses = 0
        """Number of hits whose record was gone or did not match."""
        self._verdicts: dict[int, int] = {}
        """Each checked record's mark or `_NO_MATCH`: an array has many hits, but is parsed once."""
        self._parsed_on_loop = 0

    def _may_run_on_loop(self, find: Callable[[], T]) -> T | None:
        """Return the result of a short look-up in trees; None if a worker thread has to do it."""
        if self._mapped is not None:
            with suppress(BadIndex):
                return self._mapped.attempt(find)
        return None

    def _hit_mark(self, offset: int) -> int:
        """Return the mark of the hit at which the matching record at `offset` is returned."""
        return 0

    async def _add_hits(self, offsets: Sequence[int], marks: Sequence[int] | None = None) -> int:
        """Add the matching records at the hit `offsets` to the page.

        A hit is skipped unless its mark, by default 0, is its record's `_hit_mark`. Return the
        number of hits processed: fewer than all if the page is full or its read budget is used up.
        """
        page, fetched, verdicts = self.page, self._fetched, self._verdicts
        if self._identity is not None:
            verdicts |= self._known.get(self._identity, offsets)
        for number, offset in enumerate(offsets):
            mark, verdict = marks[number] if marks else 0, verdicts.get(offset)
            if verdict is not None and verdict != mark:
                self._misses += verdict == _NO_MATCH
                continue
            if offset not in fetched.records:
                if page.is_full or fetched.is_budget_spent:
                    return number
                await fetched.load(offsets[number : number + page.room + self._misses])
            elif verdict is None and fetched.is_budget_spent:
                return number
            if verdict is None:
                await self._check_records(offsets[number : number + CHUNK])
            if (found := fetched.records[offset]) is None or verdicts[offset] != mark:
                self._misses += 1
            elif not page.take(*found):
                return number
        return len(offsets)

    async def _check_records(self, offsets: Sequence[int]) -> None:
        """Evaluate the predicate on the loaded records at `offsets`, until `JOB_COST` is spent."""
        wanted, verdicts, loaded = self._wanted, self._verdicts, self._fetched.records
        due = {each: loaded[each] for each in offsets if each in loaded and each not in verdicts}
        seen = wanted.values_seen
        seen_max = seen + JOB_COST // VALUE_COST
        marks: dict[int, int] = {}

        def job() -> None:
            for offset, found in due.items():
                if found is not None and is_match(wanted, found[0]):
                    verdicts[offset] = marks[offset] = self._hit_mark(offset)
                else:
                    verdicts[offset] = _NO_MATCH
                if wanted.values_seen >= seen_max:
                    return

        size = sum([found[1] for found in due.values() if found is not None])
        await self._run_parse_job(job, size)
        self.page.scanned_bytes += size
        self._fetched.charge(VALUE_COST * (wanted.values_seen - seen))
        if marks and self._identity is not None:
            self._known.store(self._identity, marks)

    async def _read_matches(self, start: int, end: int) -> Part:
        """Return the matches among the next records from `start` on, and where to continue."""
        if start >= end:
            return Part([], None)
        try:
            batches = await self._read(start, self._pieces_a_read * PIECE_BYTES)
        except OffsetTrimmed:
            return Part([], max(start + 1, self.stream.log_start_offset))
        offsets = range(start, min(end, batches[-1].next_offset))
        records, reached = await self._find_matches(batches, offsets)
        return Part(records, reached if reached < end else None)

    async def _read(self, offset: int, bytes_max: int) -> Sequence[Batch]:
        batches = await self._reader.batches(self.stream, offset, bytes_max)
        if not batches:
            raise unknown_stream(self.stream.name)
        return batches

    async def _find_matches(
        self, batches: Sequence[Batch], offsets: range, *, is_down: bool = False
    ) -> tuple[list[StoredRecord], int]:
        found = await self._step(batches, offsets, is_down=is_down)
        if self._hints.contains is not None:
            await self._reader.yield_to_writes()
        return found

    async def _step(
        self, batches: Sequence[Batch], offsets: range, *, is_down: bool
    ) -> tuple[list[StoredRecord], int]:
        size = sum(batch.size for batch in batches)
        job = partial(self._scan_batches, batches, offsets, is_down=is_down)
        is_small = size <= ON_LOOP_BYTES and not any(batch.codec for batch in batches)
        records, reached, cost = await (self._run_parse_job if is_small else self._run)(job, size)
        self._left_bytes -= cost
        self.page.scanned_bytes += cost
        return records, reached

    def _scan_batches(
        self, batches: Sequence[Batch], offsets: range, *, is_down: bool
    ) -> ScanResult:
        return matches(batches, offsets, self._wanted, is_down=is_down, hints=self._hints)

    @property
    def _sources(self) -> Collection[Source]:
        return self._wanted.sources

    async def _run_parse_job(self, job: Callable[[], T], size: int) -> T:
        """Run a job that parses `size` bytes: on the event loop, or on a thread if over budget."""
        weights = (_ARRAY_WEIGHT if source.is_array else 1 for source in self._sources)
        self._parsed_on_loop += size * (sum(weights) + (self._hints.contains is not None))
        if self._parsed_on_loop <= ON_LOOP_PARSED_BYTES:
            return job()
        self._parsed_on_loop = 0
        return await self._run(job, size)

    async def _run(self, job: Callable[[], T], size: int) -> T:
        """Run a job on the streams thread, or on another thread if it may parse a large array."""
        is_long = size > DECODED_BYTES_MAX and any(each.is_array for each in self._sources)
        return await (self._reader.run_cpu_bound if is_long else self._reader.run)(job)
