"""The base of all searches: one page, filled from an index's hits and by a scan for matches.

An index is a hint: every hit is looked up and checked against its record, so what is stale in it
(trimmed, compacted away, cut) does no harm. What it does not cover yet is read; so an answer is
right while it is being built, and newest records are never missing.

A page ends with `limit` records, or when it has cost enough: it may then be short, even empty, and
its cursor goes on from there. No cursor: nothing more. Everything awaits only what `Reader` offers,
so a simulator can drive it.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import Final

from ...storage.batches.batch import Batch
from ...storage.batches.record import StoredRecord
from ..errors import OffsetTrimmed, unknown_stream
from ..state.stream import Stream
from .fetched import Fetched, RecordCache
from .parts import ON_LOOP_BYTES, Page, Part, Reader, Wanted, matches

SCAN_BYTES: Final = 8 << 20
"""Bytes read for one page of a scan, about at most."""
VISITS_MAX: Final = 20_000
"""Index entries visited or sought for one page, about at most."""
ROUNDS: Final = (1, 32, 1_024)
"""Least number of hits in each look-up of one page. More follow only while hits turn out not to
match: else a page of one record would end at the first of a million that were compacted away.
"""
PIECE_BYTES: Final = 256 << 10


class Scan:
    """One page of one search on one stream."""

    def __init__(
        self, stream: Stream, wanted: Wanted, reader: Reader, cache: RecordCache, page: Page
    ) -> None:
        self.stream = stream
        self.page = page
        self._wanted = wanted
        self._reader = reader
        self._left_bytes = SCAN_BYTES
        self._fetched = Fetched(stream, reader, cache)
        self._misses = 0
        """Hits whose record was gone or not wanted."""

    async def _take(
        self, offsets: Sequence[int], is_wanted: Callable[[int, StoredRecord], bool]
    ) -> int:
        """Add the records of hits for which `is_wanted(number of the hit, record)` is true.

        Returns the number of hits dealt with: fewer than all if the page has no more room.
        """
        page, fetched = self.page, self._fetched
        for number, offset in enumerate(offsets):
            if offset not in fetched.records:
                if page.is_full or fetched.is_spent:
                    return number
                await fetched.load(offsets[number : number + page.room + self._misses])
            found = fetched.records[offset]
            if found is None or not is_wanted(number, found[0]):
                self._misses += 1
            elif not page.take(*found):
                return number
        return len(offsets)

    async def _read_matches(self, start: int, end: int) -> Part:
        """Return the matches among the next records from `start` on, and where to go on."""
        if start >= end:
            return Part([], None)
        try:
            batches = await self._read(start, PIECE_BYTES)
        except OffsetTrimmed:
            return Part([], max(start + 1, self.stream.log_start_offset))
        offsets = range(start, min(end, batches[-1].next_offset))
        records, reached = await self._matches(batches, offsets)
        return Part(records, reached if reached < end else None)

    async def _read(self, offset: int, bytes_max: int) -> Sequence[Batch]:
        batches = await self._reader.batches(self.stream, offset, bytes_max)
        if not batches:
            raise unknown_stream(self.stream.name)
        return batches

    async def _matches(
        self, batches: Sequence[Batch], offsets: range, *, is_down: bool = False
    ) -> tuple[list[StoredRecord], int]:
        size = sum(batch.size for batch in batches)
        self._left_bytes -= size
        job = partial(matches, batches, offsets, self._wanted, is_down=is_down)
        is_small = size <= ON_LOOP_BYTES and not any(batch.codec for batch in batches)
        return job() if is_small else await self._reader.run(job)
