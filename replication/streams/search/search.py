"""The plan of one page of a filtered read, a search or a count, in offset order.

It skips the blocks outside the range of time. Where indexes cover the rest it probes them, and
loads their hits unless a scan is cheaper. It scans what they do not cover, except the segments that
Bloom filters rule out. A key or a single value is also a query.
"""

from __future__ import annotations

from collections.abc import Hashable
from contextlib import suppress
from functools import cached_property, partial
from itertools import repeat
from typing import Final

from cute_logger.storage.indexes.leapfrog import Items, MatchResult, find_matches
from cute_logger.storage.indexes.value_tree import BadIndex

from ...errors import NotReady, OffsetTrimmed, check_range
from ...runtime import clock
from ...state.stream import Stream
from ..indexes.files import FilterName, IndexFiles
from ..indexes.segment_content import filter_name
from .parts import FilterCounts, Page, remainder
from .query import Query
from .scan import ON_LOOP_HITS, ROUNDS, VISITS_MAX, Scan, SearchContext
from .tally import CountingPage
from .time_skip import TimeSkip
from .type_sample import SAMPLE_HITS, TypeSample

ON_LOOP_SEEKS: Final = 500
"""Maximum number of in-memory seeks on the event loop, about 5 µs each."""
MAPPED_SEEKS: Final = 16
"""Most values, and most seeks in trees, of a look-up on the event loop."""
_FILTERS_A_JOB: Final = 8
PAGE_S: Final = 1.0
"""Time after which a scan that gives way to writes ends its page, well before a client gives up."""
PROBE_HITS: Final = 256
PROBE_SEEKS: Final = 4_000
"""Limits of one look-up of a filter, after which the plan is reconsidered."""
_HIT_US, _SEEK_US, _RECORD_US, _BATCH_US = 16.0, 2.0, 0.35, 6.0
"""CPU time of loading and checking a hit, of a seek, and of scanning a record and a batch."""
_BLOCKS_FROM_MISSES: Final = 32
_BLOCKS_DISTANCE: Final = 1_000
"""Mean distance of hits beyond which making time blocks would read far more than the hits do."""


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
        if page.budget is not None:
            query.report_mismatches(page.budget.mismatches)
        super().__init__(stream, query, page, shared, identity)
        self._query = query
        self._counts_hits = isinstance(page, CountingPage)
        if self._counts_hits or query.filter.is_search:
            self._pacer = page.budget
        self.seconds_max = PAGE_S
        self._began: float | None = None
        self._files = files
        self._counts = counts
        self._skip = skip
        skip.may_read = not any(t.tree or t.filters for item in query.plan_items for t in item)
        self._filter_term = query.bloom_term()
        self._maybe: set[int] = set()
        """Base offsets of segments that no filter could rule out."""
        self._shared = shared
        self._twin_offsets: range | None = None
        """Offsets among which indexes may have skipped a twin; None before the first look-up."""
        self._twin_segments: list[range] = []
        """Offsets of the skipped segments whose Bloom filters may have a twin."""

    async def fill_ascending(self, start: int, end: int) -> int | None:
        """Fill the page from `[start, end)`, ascending; return the next `start`, None if done."""
        return rest.start if (rest := await self._fill(start, end)) else None

    async def fill_descending(self, start: int, end: int) -> int | None:
        """Fill the page from `[start, end)`, descending; return the next `end`, None if done."""
        self._is_down = True
        return rest.stop if (rest := await self._fill(start, end)) else None

    async def _fill(self, start: int, end: int) -> range:
        """Fill the page; return the offsets that come next, none if it has reached the end."""
        if not (offsets := self._retained(range(start, end))):
            return offsets
        items, covered = self._query.indexed_terms(self._reader, end)
        indexed, newer = remainder(offsets, covered, True), remainder(offsets, covered, False)
        if self._is_down:
            rest = await self._scan(newer) or await self._use_indexes(items, indexed)
        else:
            rest = await self._use_indexes(items, indexed) or await self._scan(newer)
        self._hold(0)
        if self._query.checks:
            if rest:
                reached = rest.stop if self._is_down else rest.start
                offsets = remainder(offsets, reached, not self._is_down)
            with suppress(NotReady):  # a record outside the result must not fail the page
                await self._sample_types(offsets)
        return rest

    def _retained(self, offsets: range) -> range:
        """Return the `offsets` that are not trimmed. An ascending read raises OffsetTrimmed."""
        if offsets and self.page.is_strict and not self._is_down:
            check_range(offsets.start, self.stream.log_start_offset, self.stream.next_offset)
        return remainder(offsets, self.stream.log_start_offset, False)

    async def _skip_by_time(self, offsets: range) -> range:
        if self._query.filter.times is None:
            return offsets
        skip = self._skip.skip_backward if self._is_down else self._skip.skip_forward
        return remainder(
            offsets, await skip(self.stream, offsets.start, offsets.stop), self._is_down
        )

    def _is_late(self) -> bool:
        """Return whether the page has no time for another step; the first call starts its clock."""
        if self._began is None or self.page.budget is None:
            self._began = clock.now()
            return False
        return clock.now() - self._began > self.seconds_max

    # ---- index entries

    async def _use_indexes(self, items: Items, offsets: range) -> range:
        """Add the matches among `offsets`, which the indexes cover; return the remaining ones."""
        page, is_probe = self.page, bool(self._pacer) or self._query.filter.times is not None
        for least in repeat(PROBE_HITS) if is_probe else ROUNDS:
            offsets = await self._skip_by_time(offsets)
            if not offsets or (is_probe and self._is_late()):
                return offsets
            count = least if is_probe else max(least, page.room + page.looks_ahead)
            if (matched := await self._look_up(items, offsets, count)) is None:
                return await self._scan(offsets)
            hits, rest = matched
            span = len(offsets) - len(rest)
            if self._pacer and rest and await self._is_scan_cheaper(matched, span):
                self._skip.may_read, self._began = True, None
                if hits:
                    first = hits[0] + self._is_down
                    offsets = remainder(self._retained(offsets), first, self._is_down)
                return await self._scan(offsets)
            done = await self._add_hits(hits)
            self._retained(offsets)  # hits that were trimmed meanwhile have been skipped
            if done < len(hits):
                return remainder(offsets, hits[done] + self._is_down, self._is_down)
            if page.is_full or not rest or (len(hits) < count and not is_probe):
                return rest
            if self._misses >= _BLOCKS_FROM_MISSES and span < _BLOCKS_DISTANCE * len(hits):
                self._skip.may_read = True
            offsets = rest
        # Entries of compacted records stay until the tree is rebuilt; their segments may be tiny.
        is_stale = not page.records and self._fetched.records.get(hits[-1]) is None
        return await self._scan(offsets) if is_stale else offsets

    async def _is_scan_cheaper(self, probe: MatchResult, span: int) -> bool:
        """Return whether scanning the `span` offsets of an unfinished look-up would cost less."""
        page = self.page
        pays_by_hit = page.looks_ahead or self._query.filter.key is not None  # a search, or by key
        if pays_by_hit and page.budget is not None and page.budget.has_quota:
            return False  # a scan takes less time, but far more of the quota
        hits = len(probe.offsets)
        index_us = _HIT_US * hits + (_SEEK_US * PROBE_SEEKS if hits < PROBE_HITS else 0)
        spare_us = index_us / max(1, span) - _RECORD_US
        if 0 < spare_us < _BATCH_US:  # it depends on the size of the batches here
            with suppress(OffsetTrimmed):
                batches = await self._read(probe.rest[-1 if self._is_down else 0], 1)
                return spare_us * batches[0].span > _BATCH_US
        return spare_us > 0

    async def _look_up(self, items: Items, offsets: range, count: int) -> MatchResult | None:
        """Return the first `count` offsets whose entries match; None if a tree cannot be used."""
        pacer = self._pacer
        is_first = self._twin_offsets is None
        if is_first:
            self._twin_offsets = offsets
        seeks_max = PROBE_SEEKS if pacer else VISITS_MAX
        find = partial(find_matches, items, is_reverse=self._is_down, seeks_max=seeks_max)
        if pacer is not None:
            await pacer.run(lambda: None, 1)  # a look-up on the event loop takes its turn too
        values = sum([len(each) for item in items for _, each in item])
        is_in_memory = all(view.through <= offsets.start for item in items for view, _ in item)
        if is_in_memory and len(offsets) * values <= ON_LOOP_SEEKS:
            return find(offsets, count_max=count)
        hits: list[int] = []
        most = min(count, ON_LOOP_HITS)
        quick = partial(find, offsets, count_max=most, seeks_max=MAPPED_SEEKS, waits=False)
        if values <= MAPPED_SEEKS and (first := self._may_run_on_loop(quick)) is not None:
            hits, offsets = first
            if len(hits) == count or not offsets:
                return first

        twins = self._query.indexed_twins(offsets.stop) if is_first else ()

        def job() -> MatchResult:
            if twins:  # usually there are none, and then the sample needs no thread switch
                self._rule_out_twins(twins)
            more, rest = find(offsets, count_max=count - len(hits))
            if more and count == 1:
                # A second thread switch would cost more than the read.
                self._fetched.load_from_file(more[0])
            return MatchResult(hits + more, rest)

        try:
            return await (pacer.run_on_files if pacer else self._reader.run_together)(job)
        except BadIndex:
            return None

    # ---- type mismatches

    @cached_property
    def _sample(self) -> TypeSample:
        return TypeSample(self.stream, self._query, self._shared, self._pacer)

    def _rule_out_twins(self, twins: Items) -> None:
        """Clear `_twin_offsets` if a few seeks prove that they have no twin. Blocks."""
        assert self._twin_offsets is not None
        found = find_matches(twins, self._twin_offsets, count_max=1, seeks_max=MAPPED_SEEKS)
        if not found.offsets and not found.rest:
            self._twin_offsets = range(0)

    async def _sample_types(self, covered: range) -> None:
        """Look for type mismatches in the records that the page has `covered` without parsing."""
        query = self._query
        offsets = _overlap(covered, self._twin_offsets or range(0))
        while offsets and (twins := query.indexed_twins(offsets.stop)):
            found = await self._look_up(twins, offsets, SAMPLE_HITS)
            if not (found and found.offsets and await self._sample.check_hits(found.offsets)):
                break
        for segment in self._twin_segments:
            await self._sample.check_range(_overlap(covered, segment))
        if self._known.had_mismatch(self._identity):
            matches = [record.offset for record in self.page.records]
            while any(term.is_negated for term in query.checks):
                if not await self._sample.check_hits(matches):
                    break

    # ---- scans

    async def _scan(self, offsets: range) -> range:
        """Add the matches among `offsets` in steps; return the remaining offsets."""
        while offsets and not self.page.is_full and self.left_bytes > 0:
            offsets = await self._skip_by_time(offsets)
            if self._is_down:
                top, bottom = await self._skip_descending(offsets.start, offsets.stop)
                offsets = self._retained(remainder(offsets, top, True))
                part = remainder(offsets, bottom, False)
            else:
                start = await self._skip_ascending(offsets.start)
                part = offsets = self._retained(remainder(offsets, start, False))
            if not offsets or self._is_late():
                break
            rest = await self._step(part, self.page)
            offsets = range(offsets.start, rest.stop) if self._is_down else rest
        return offsets

    # ---- filters

    async def _skip_ascending(self, start: int) -> int:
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

    async def _skip_descending(self, start: int, top: int) -> tuple[int, int]:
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
        content = self._filter_term.filters
        points = self._filter_term.points
        twins = self._query.twin_points(self._filter_term)
        assert content is not None
        ref = content.ref

        def job() -> tuple[int, FilterName | None]:
            for number, name in enumerate(rows):
                found = self._files.load_filter(ref, name)
                if found is None or any(point in found for point in points):
                    return number, name if found is None else None
                if any(twin in found for twin in twins):
                    self._twin_segments.append(range(name[0], name[1]))
            return len(rows), None

        skipped, bad = await self._reader.run(job)
        if bad is not None:
            content.discard(bad)
        if skipped < len(rows):
            self._maybe.add(rows[skipped][0])
        self._counts.skipped += skipped
        self._counts.looked_at += min(len(rows), skipped + 1)
        return skipped


def _overlap(first: range, second: range) -> range:
    return range(max(first.start, second.start), min(first.stop, second.stop))
