"""The parts of a filtered merge: the matches that the search of each stream finds.

The search is that of a filtered read of one stream, so it uses the same indexes, Bloom filters,
time blocks and scans. A part's offsets include those before its matches that did not match. A part
without records tells the merge how far its stream has been searched.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import groupby
from typing import Final

import msgspec

from cute_logger.common.units import KiB
from cute_logger.common.where import field_names
from cute_logger.replication.api.reads import Reads
from cute_logger.replication.errors import OffsetTrimmed, UnknownStream
from cute_logger.replication.state.stream import Stream
from cute_logger.replication.streams.global_order.merge import Span
from cute_logger.replication.streams.global_order.order import RecordsRemoved
from cute_logger.replication.streams.global_order.positions import GlobalPosition, StreamOffset
from cute_logger.replication.streams.search.parts import (
    JOB_COST,
    MATCH_BYTES,
    RECORD_BYTES,
    Page,
    matches,
    remainder,
    size_of,
    unpacked_size,
    weight_of,
)
from cute_logger.replication.streams.search.places import Place, Places
from cute_logger.replication.streams.search.query import Query
from cute_logger.replication.streams.search.scan import EXPANSION
from cute_logger.replication.streams.search.where import build_items
from cute_logger.storage.batches.batch import Batch
from cute_logger.storage.batches.record import StoredRecord
from cute_logger.storage.batches.scanned_rows import ScannedRows

from ..queries import INTEGER_MAX
from . import pages
from .log_query import LogQuery
from .scan_budget import ScanBudget

_PART_BYTES: Final = 200
"""Memory overhead of a part."""
_FEW_RECORDS: Final = 32
_FEW_BYTES: Final = 16 * KiB
"""Limits of a range of cached records whose scan takes less time than planning a search."""


class Matches(Span, frozen=True, gc=False):
    """The matches among the offsets `[start, end)`; they share the part's global position."""

    records: list[StoredRecord]
    """The matches in offset order; there may be none."""
    append_time: int
    size_bytes: int
    """The records' `size_of`."""
    scanned_bytes: int
    """The part's share of the bytes that the search has scanned."""


@dataclass(slots=True)
class _SearchPage(Page):
    """A page that exceeds its limit to finish a batch, which the next search would decode again."""

    other_bytes: int = 0
    """Memory that the page of the global order holds besides."""

    @property
    def held_bytes(self) -> int:
        return self.other_bytes + self.size + RECORD_BYTES * len(self.records)

    @property
    def leaves_batch(self) -> bool:
        return self.size + RECORD_BYTES * len(self.records) >= self.bytes_max

    def add(self, rows: ScannedRows, numbers: Sequence[int]) -> None:
        records = [*map(rows.record, numbers)]
        self.records += records
        self.size += sum(map(size_of, records))


class _Found:
    """A `Stretch` of the parts that one search has found, in the order of the read."""

    __slots__ = ("_is_down", "_parts", "size_bytes")

    def __init__(self, parts: list[Matches], records_bytes: int, *, is_down: bool) -> None:
        self.size_bytes = records_bytes + _PART_BYTES * len(parts)
        self._parts = parts
        self._is_down = is_down

    def parts_from(self, offset: int) -> Iterator[Matches]:
        first = self._parts[0]
        if offset > first.end if self._is_down else offset < first.start:
            return
        low, high = (
            (first.stream.log_start_offset, offset) if self._is_down else (offset, INTEGER_MAX)
        )
        for part in self._parts:
            if low <= part.start and part.end <= high:
                yield part
            elif low < part.end and part.start < high:
                start, end = max(low, part.start), min(high, part.end)
                records = [each for each in part.records if start <= each.offset < end]
                yield msgspec.structs.replace(part, start=start, end=end, records=records)


class MatchFinder:
    """The searches of one page of the global order, which ends with the Raft entry `last`."""

    def __init__(self, reads: Reads, query: LogQuery, budget: ScanBudget, last: int) -> None:
        self._reads = reads
        self._query = query
        self._budget = budget
        self._is_down = query.order == "desc"
        self._range_end = GlobalPosition(last if self._is_down else last + 1)
        self._names = field_names(query.filter.where or ())
        self._is_named = bool(query.patterns.names)
        self._counts: dict[int, int] = {}
        """Number of matches of each stream's latest search, by stream id."""
        self._expansion = EXPANSION
        self._scans: dict[tuple[str, ...], Query] = {}
        """The filter's query without indexes, by the sources of its names."""

    async def fetch(self, stream: Stream, offset: int, size: int) -> _Found:
        """Search a stream from `offset`, scanning about `size` bytes. Raises RecordsRemoved."""
        is_down = self._is_down
        end = await self._reads.order.offset_at(stream, self._range_end)
        stop = min(end.offset, offset) if is_down else max(end.offset, offset)
        offsets = range(stop, offset) if is_down else range(offset, stop)
        places, scanned_bytes = Places(), self._budget.scanned_bytes
        share = self._query.limit * size // self._query.max_bytes
        limit = max(1, min(max(share, 2 * self._counts.get(stream.id, 0)), self._query.limit))
        page = _SearchPage(limit, MATCH_BYTES, looks_ahead=False, budget=self._budget)
        page.is_strict, page.on_read = True, places.note
        page.other_bytes = self._budget.held_bytes
        try:
            reached = await self._search(stream, offsets, page, size)
        except OffsetTrimmed, UnknownStream:
            raise RecordsRemoved from None
        self._budget.hold(page.other_bytes)  # the merge counts the matches from here on
        self._counts[stream.id] = len(page.records)
        if reached is None:
            reached, last_place = stop, self._place_beyond(end)
        else:
            last_place = await self._place_of(stream, reached - (not is_down), places)
        scanned_bytes = self._budget.scanned_bytes - scanned_bytes
        cost = scanned_bytes / max(1, abs(reached - offset))
        parts = []
        for place, group in groupby(page.records, lambda each: places.by_offset[each.offset]):
            records = [*group]
            following = records[-1].offset + (not is_down)
            parts.append(self._part(stream, offset, following, place, records, cost))
            offset = following
        if offset != reached or not parts:
            parts.append(self._part(stream, offset, reached, last_place, [], cost))
        return _Found(parts, page.held_bytes - page.other_bytes, is_down=is_down)

    async def _search(self, stream: Stream, offsets: range, page: Page, size: int) -> int | None:
        """Fill `page`; return the offset at which to continue, or None at the end of `offsets`."""
        if not offsets:
            return None
        reads, wanted = self._reads, self._query.filter
        sources = reads.sources_in(stream, self._names) if self._names else {}
        if batches := self._few_batches(stream, offsets):
            return await self._scan(batches, offsets, sources, page, size)
        # A pattern may cover thousands of streams, which must not all warn of a missing index.
        warned = offsets if self._is_named else range(0)
        planned = reads.searches.filtered(stream, Query([[]]), wanted, sources, warned)
        search = reads.searches.build_search(stream, planned, page)
        search.left_bytes, search.seconds_max = size, pages.SEARCH_S
        search.expansion = self._expansion
        fill = search.fill_descending if self._is_down else search.fill_ascending
        reached = await fill(offsets.start, offsets.stop)
        self._expansion = search.expansion
        return reached

    def _few_batches(self, stream: Stream, offsets: range) -> list[Batch]:
        """Return the batches of `offsets` if they are small and in memory; otherwise none."""
        if len(offsets) > _FEW_RECORDS or offsets.start < stream.log_start_offset:
            return []
        batches = self._reads.cached(stream, offsets.start, _FEW_BYTES)
        if not batches or batches[0].size > _FEW_BYTES or batches[-1].next_offset < offsets.stop:
            return []
        return [each for each in batches if each.base_offset < offsets.stop]

    async def _scan(
        self, batches: list[Batch], offsets: range, sources: dict[str, str], page: Page, size: int
    ) -> int | None:
        """Like `_search`, in the result of `_few_batches`."""
        budget, wanted, is_down = self._budget, self._query.filter, self._is_down
        if (query := self._scans.get(key := tuple(sources.values()))) is None:
            query = self._scans[key] = Query(build_items(wanted.where, sources), wanted)
            query.report_mismatches(budget.mismatches)
        ordered, cost_max = batches[::-1] if is_down else batches, min(size, JOB_COST)
        job = partial(matches, ordered, offsets, query, page, is_down=is_down, cost_max=cost_max)
        reached, _ = await budget.run(job, weight_of(unpacked_size(batches), query.sources))
        budget.charge(page.scanned_bytes)
        rest = remainder(offsets, reached, is_down)
        if page.on_read is not None and (rest or page.records):
            found = [record.offset for record in page.records]
            page.on_read(batches, [*found, reached - (not is_down)])
        return reached if rest else None

    def _place_beyond(self, end: StreamOffset) -> Place:
        """Return a position that is beyond the range, but not beyond the stream's next record."""
        if self._is_down:
            return Place(end.index_below, INTEGER_MAX)
        return Place(end.index_above, 0)

    async def _place_of(self, stream: Stream, offset: int, places: Places) -> Place:
        """Return the position of a searched offset; if it is gone, one before all others."""
        if (known := places.by_offset.get(offset)) is not None:
            return known
        if (found := await self._reads.position_of(stream, offset)) is not None:
            return Place(found.entry, found.number)
        return Place(INTEGER_MAX if self._is_down else 0, 0)

    def _part(
        self,
        stream: Stream,
        first: int,
        following: int,
        place: Place,
        records: list[StoredRecord],
        cost: float,
    ) -> Matches:
        """Return the part between two offsets, each of which has cost `cost` bytes of scanning."""
        if self._is_down:
            records.reverse()
            first, following = following, first
        size, scanned = sum(map(size_of, records)), int(cost * (following - first))
        index, number, time = place
        return Matches(stream, first, following, index, number, records, time, size, scanned)
