"""One page of a search by query, in offset order; a key or a single value is also a query.

An ascending search uses the index entries first, then scans what they do not cover; a descending
one does the reverse. A scan skips the segments that Bloom filters rule out. Both skip the blocks
that are outside the query's range of time.
"""

from __future__ import annotations

from collections.abc import Collection, Hashable, Iterator, Sequence
from functools import partial
from typing import Final

from cute_logger.storage.batches.batch import Batch
from cute_logger.storage.batches.record import StoredRecord
from cute_logger.storage.indexes.leapfrog import Items, MatchResult, find_matches
from cute_logger.storage.indexes.value_tree import BadIndex
from cute_logger.storage.indexes.values import Source

from ...errors import OffsetTrimmed
from ...runtime import clock
from ...state.stream import Stream
from ..indexes.files import FilterName, IndexFiles
from ..indexes.segment_content import filter_name
from .parts import MATCH_BYTES, FilterCounts, Hints, Page, ScanResult, size_of
from .query import Query
from .reverse_reader import ReverseReader
from .scan import ON_LOOP_HITS, PIECE_BYTES, ROUNDS, VISITS_MAX, Scan, SearchContext
from .tally import CountingPage
from .time_skip import TimeSkip

ON_LOOP_SEEKS: Final = 500
"""Maximum number of in-memory seeks on the event loop, about 5 µs each."""
MAPPED_SEEKS: Final = 16
"""Most values, and most seeks in trees, of a look-up on the event loop."""
_FILTERS_A_JOB: Final = 8
PAGE_S: Final = 1.0
"""Time after which a scan that gives way to writes ends its page, well before a client gives up."""
_COMPRESSION: Final = 5
"""Assumed ratio of a compressed batch's records to its size."""


class Search(Scan):
    """One page of a search in order of offset."""

    def __init__(
        self,
        stream: Stream,
        query: Query,
        page: Page,
        shared: SearchContext,
        identity: Hashable,
        *,
        files: IndexFiles,
        counts: FilterCounts,
        skip: TimeSkip,
    ) -> None:
        super().__init__(stream, query, page, shared, identity)
        self._query = query
        self._hints = Hints(query.contains, query.sieve, query.times)
        self._late_at = (
            clock.now() + PAGE_S if isinstance(page, CountingPage) or query.sieve else None
        )
        """The time at which the page ends; set for a filter by fields and for a count."""
        if self._late_at is not None and query.times is None:  # else blocks may be skipped
            self._pieces_a_read = 4
        self._files = files
        self._counts = counts
        self._skip = skip
        self._filter_term = query.bloom_term()
        self._maybe: set[int] = set()
        """Base offsets of segments that no filter could rule out."""

    async def fill_ascending(self, start: int, end: int) -> int | None:
        """Fill the page from `[start, end)`, ascending; return the next `start`, None if done."""
        start = max(start, self.stream.log_start_offset)
        items, covered = self._query.indexed_terms(self._reader, end)
        if offsets := range(start, min(covered, end)):
            rest, needs_scan = await self._add_index_matches(items, offsets, is_reverse=False)
            if rest and not needs_scan:
                return rest.start
            start = rest.start
        return await self._scan_ascending(start, end)

    async def fill_descending(self, start: int, end: int) -> int | None:
        """Fill the page from `[start, end)`, descending; return the next `end`, None if done."""
        start = max(start, self.stream.log_start_offset)
        items, covered = self._query.indexed_terms(self._reader, end)
        if end > covered:
            if (top := await self._scan_descending(max(covered, start), end)) is not None:
                return top
            end = covered
        if start >= end:
            return None
        rest, needs_scan = await self._add_index_matches(items, range(start, end), is_reverse=True)
        if needs_scan:
            return await self._scan_descending(start, rest.stop)
        return rest.stop if rest else None

    # ---- index entries

    async def _add_index_matches(
        self, items: Items, offsets: range, *, is_reverse: bool
    ) -> tuple[range, bool]:
        """Add the matches that the indexes find among `offsets` to the page.

        Return the remaining offsets, and whether they must be scanned instead.
        """
        page = self.page
        for least in ROUNDS:
            if self._query.times is not None:
                start, end = offsets.start, offsets.stop
                if is_reverse:
                    offsets = range(start, await self._skip.skip_backward(self.stream, start, end))
                else:
                    offsets = range(await self._skip.skip_forward(self.stream, start, end), end)
                if not offsets:
                    return offsets, False
            count = max(least, page.room + page.looks_ahead)
            matched = await self._look_up(items, offsets, count, is_reverse=is_reverse)
            if matched is None:
                return offsets, True
            hits, offsets = matched
            done = await self._add_hits(hits)
            if done < len(hits) and is_reverse:
                return range(offsets.start, hits[done] + 1), False
            if done < len(hits):
                return range(hits[done], offsets.stop), False
            if page.is_full or len(hits) < count or not offsets:
                return offsets, False
        # Entries of compacted records stay until the tree is rebuilt; their segments may be tiny.
        return offsets, not page.records and self._fetched.records.get(hits[-1]) is None

    async def _look_up(
        self, items: Items, offsets: range, count: int, *, is_reverse: bool
    ) -> MatchResult | None:
        """Return the first `count` offsets whose entries match; None if a tree cannot be used."""
        find = partial(find_matches, items, is_reverse=is_reverse)
        values = sum([len(each) for item in items for _, each in item])
        is_in_memory = all(view.through <= offsets.start for item in items for view, _ in item)
        if is_in_memory and len(offsets) * values <= ON_LOOP_SEEKS:
            return find(offsets, count_max=count, seeks_max=VISITS_MAX)
        hits: list[int] = []
        most = min(count, ON_LOOP_HITS)
        quick = partial(find, offsets, count_max=most, seeks_max=MAPPED_SEEKS, waits=False)
        if values <= MAPPED_SEEKS and (first := self._may_run_on_loop(quick)) is not None:
            hits, offsets = first
            if len(hits) == count or not offsets:
                return first

        def job() -> MatchResult:
            more, rest = find(offsets, count_max=count - len(hits), seeks_max=VISITS_MAX)
            if more and count == 1:
                # A second thread switch would cost more than the read.
                self._fetched.load_from_file(more[0])
            return MatchResult(hits + more, rest)

        try:
            return await self._reader.run_together(job)
        except BadIndex:
            return None

    # ---- scans

    async def _find_matches(
        self, batches: Sequence[Batch], offsets: range, *, is_down: bool = False
    ) -> tuple[list[StoredRecord], int]:
        """Scan by fields, and count, in steps of about a millisecond that take turns."""
        if self._late_at is None:
            return await super()._find_matches(batches, offsets, is_down=is_down)
        found: list[StoredRecord] = []
        reached, last = (offsets.stop, offsets.start) if is_down else (offsets.start, offsets.stop)
        for step in _split_batches(batches):
            if is_down:
                end = min(reached, max(offsets.start, step[-1].base_offset))
            else:
                end = max(reached, min(offsets.stop, step[-1].next_offset))
            async with self._reader.scan_slot():
                part = range(end, reached) if is_down else range(reached, end)
                records, reached = await self._step(step, part, is_down=is_down)
            found += records
            if clock.now() > self._late_at:
                self._left_bytes = 0
            is_enough = len(found) >= self.page.room or sum(map(size_of, found)) > MATCH_BYTES
            is_spent = self.page.is_full or self._left_bytes <= 0
            if reached != end or is_enough or is_spent or end == last:
                return found, reached
        return found, last

    def _scan_batches(
        self, batches: Sequence[Batch], offsets: range, *, is_down: bool
    ) -> ScanResult:
        if isinstance(self.page, CountingPage):
            return self.page.scan(batches, offsets, self._query, is_down=is_down)
        return super()._scan_batches(batches, offsets, is_down=is_down)

    @property
    def _sources(self) -> Collection[Source]:
        by = self.page.by if isinstance(self.page, CountingPage) else None
        return self._query.sources if by is None else [*self._query.sources, by]

    async def _scan_ascending(self, start: int, end: int) -> int | None:
        at: int | None = start
        while at is not None and at < end:
            if self.page.is_full or self._left_bytes <= 0:
                return at
            at = await self._skip.skip_forward(self.stream, at, end)
            records, at = await self._read_matches(await self.skip_ascending(at), end)
            for record in records:
                if not self.page.take(record, size_of(record)):
                    return record.offset
        return None

    async def _scan_descending(self, start: int, end: int) -> int | None:
        """Scan from `end` down to `start`; return the next `end`, or None if done."""
        count = self.stream.next_offset - self.stream.log_start_offset
        descent = ReverseReader(self._read, end, self.stream.size_bytes / max(1, count))
        while descent.at > start:
            if self.page.is_full or self._left_bytes <= 0:
                return descent.at
            top = await self._skip.skip_backward(self.stream, start, descent.at)
            top, bottom = await self.skip_descending(start, top)
            bottom, descent.at = max(bottom, start), top
            try:
                batches = await descent.next(bottom, self._pieces_a_read * PIECE_BYTES)
            except OffsetTrimmed:
                start = max(start + 1, self.stream.log_start_offset)
                continue
            offsets = range(max(bottom, descent.at), top)
            records, descent.at = await self._find_matches(batches, offsets, is_down=True)
            for record in records:
                if not self.page.take(record, size_of(record)):
                    return self.page.records[-1].offset
        return None

    # ---- filters

    async def skip_ascending(self, start: int) -> int:
        """Return the first offset from `start` on whose segment may hold a match."""
        at = start
        while (rows := self._next_filters(at, is_down=False)) and rows[0][0] <= at:
            skipped = await self._count_skipped(rows)
            if not skipped:
                return at
            at = rows[skipped - 1][1]
            if skipped < len(rows):
                return at
        return at

    async def skip_descending(self, start: int, top: int) -> tuple[int, int]:
        """Skip, downward from `top`, the segments that Bloom filters rule out.

        Return the end offset (at most `top`) and base offset of the next segment that may match.
        """
        while top > start and (rows := self._next_filters(top, is_down=True)) and rows[0][1] >= top:
            skipped = await self._count_skipped(rows)
            if not skipped:
                return top, rows[0][0]
            top = rows[skipped - 1][0]
            if skipped < len(rows):
                return top, rows[skipped][0]
        if self._filter_term is None or top <= start:
            return top, start
        return top, self.stream.segments.base_of(top - 1)

    def _next_filters(self, at: int, *, is_down: bool) -> list[FilterName]:
        """Return the Bloom filters of the next few consecutive segments from offset `at`."""
        content = self._filter_term.filters if self._filter_term is not None else None
        if content is None or content.built is None:
            return []
        rows: list[FilterName] = []
        sealed = self.stream.segments.sealed_from(at - 1 if is_down else at, is_down=is_down)
        for row in sealed:
            is_filtered = (name := filter_name(row)) in content.built
            if not is_filtered or row.base_offset in self._maybe or len(rows) == _FILTERS_A_JOB:
                break
            rows.append(name)
        return rows

    async def _count_skipped(self, rows: list[FilterName]) -> int:
        """Return how many leading segments in `rows` their Bloom filters rule out."""
        assert self._filter_term is not None
        content, points = self._filter_term.filters, self._filter_term.points
        assert content is not None
        ref = content.ref

        def job() -> tuple[int, FilterName | None]:
            for number, name in enumerate(rows):
                found = self._files.load_filter(ref, name)
                if found is None or any(point in found for point in points):
                    return number, name if found is None else None
            return len(rows), None

        skipped, bad = await self._reader.run(job)
        if bad is not None:
            content.discard(bad)
        if skipped < len(rows):
            self._maybe.add(rows[skipped][0])
        self._counts.skipped += skipped
        self._counts.looked_at += min(len(rows), skipped + 1)
        return skipped


def _split_batches(batches: Sequence[Batch]) -> Iterator[list[Batch]]:
    """Split batches into runs that decompress to about PIECE_BYTES."""
    step, size = [], 0
    for batch in batches:
        step.append(batch)
        size += batch.size * (_COMPRESSION if batch.codec else 1)
        if size >= PIECE_BYTES or batch is batches[-1]:
            yield step
            step, size = [], 0
