"""The records on both sides of a match in a topic, which are those in commit order."""

from __future__ import annotations

from collections.abc import AsyncGenerator
from contextlib import aclosing
from dataclasses import dataclass, field
from math import ceil, inf

from msgspec.structs import replace

from ....client.api.read_options import PAGE_RECORDS
from ....client.api.reads import PAGE_BYTES
from ....client.async_client import AsyncClient
from ....client.errors import OffsetTrimmed
from ....client.global_order.places import Place
from ....client.internal import topic_pages
from ....client.models.streams import Page
from ....client.record import Record
from . import neighbors
from .neighbors import (
    AHEAD_BYTES_MAX,
    MATCH_BYTES,
    SCAN_SPEEDUP,
    Neighbors,
    Source,
    Windows,
    offset_of,
    size_of,
    warn_of_removed,
)


@dataclass(slots=True)
class _Window:
    """Consecutive records of a source, and the history of its matches."""

    latest: int
    """Raft index of the latest match."""
    is_ascending: bool = True
    credit: int = 0
    """Bytes by which the recent matches would have been cheaper with a read-ahead than without."""
    records: list[Record] = field(default_factory=list)
    positions: dict[tuple[str | None, int | None], int] = field(default_factory=dict)
    """The positions in `records`, by partition and offset."""
    has_first: bool = False
    """True if the source has no older record."""
    has_last: bool = False
    size: int = 0
    """Memory of the records, in bytes."""

    def move_to(self, index: int) -> None:
        """Account for the next match: it earns credit, and its distance spends some."""
        span = _index_of(self.records[-1]) - _index_of(self.records[0]) + 1
        entry_cost = max(self.size // span, self.size // len(self.records) // SCAN_SPEEDUP)
        credit = self.credit + MATCH_BYTES - abs(index - self.latest) * entry_cost
        self.credit = min(max(0, credit), MATCH_BYTES + AHEAD_BYTES_MAX)
        if index != self.latest:
            self.latest, self.is_ascending = index, index > self.latest

    def neighbors(self, match: Record, before: int, after: int) -> Neighbors | None:
        """Return the neighbors of a match; None if the window may lack any."""
        if (at := self.positions.get((match.stream, match.offset))) is None:
            return None
        older, newer = self.records[max(0, at - before) : at], self.records[at + 1 : at + 1 + after]
        has_older = len(older) == before or self.has_first
        has_newer = len(newer) == after or self.has_last
        return Neighbors(older, newer) if has_older and has_newer else None

    def fill(self, records: list[Record]) -> None:
        self.records, self.size = records, size_of(records)
        self.positions = {(each.stream, each.offset): at for at, each in enumerate(records)}


class TopicNeighborReader:
    """Like `NeighborReader`, for sources that are whole topics. Matches need their `index`.

    Nodes return whole Raft entries, so the matches in one entry share their requests.
    """

    def __init__(self, client: AsyncClient, before: int, after: int) -> None:
        self._client, self._before, self._after = client, before, after
        self._windows = Windows[_Window]()

    async def read(self, source: Source, match: Record) -> Neighbors:
        """Return the neighbors of a match; fewer if the source has no more within its reach."""
        if (window := self._windows.take(source)) is None:
            window = _Window(_index_of(match))
        else:
            window.move_to(_index_of(match))
        found = window.neighbors(match, self._before, self._after)
        if found is None:
            found = await self._refill(source, window, match)
        self._windows.keep(source, window)
        return Neighbors(*([replace(each, index=None) for each in side] for side in found))

    async def _refill(self, source: Source, window: _Window, match: Record) -> Neighbors:
        """Fetch the neighbors of a match, and replace the window's records."""
        size = min(window.credit - MATCH_BYTES, self._windows.share)  # two matches may be chance
        ahead = max(0, size) // size_of([match])
        down, up = (0, ahead) if window.is_ascending else (ahead, 0)
        older: list[Record] = []
        newer: list[Record] = []
        try:
            pages = self._pages(source, match, self._before + 1 + down, "desc")
            async with aclosing(pages):
                has_entry = await self._split_entry(pages, match, older, newer)
                window.has_first = await _extend(older, pages, self._before, source, match)
            window.has_last = False
            if has_entry and len(newer) < self._after:
                pages = self._pages(source, match, self._after + up, "asc")
                async with aclosing(pages):
                    window.has_last = await _extend(newer, pages, self._after, source, match)
        except OffsetTrimmed:
            warn_of_removed(match)
            window.fill([])
        else:
            window.fill([*reversed(older), match, *newer])
        return Neighbors(older[: self._before][::-1], newer[: self._after])

    async def _split_entry(
        self, pages: AsyncGenerator[Page], match: Record, older: list[Record], newer: list[Record]
    ) -> bool:
        """Read descending pages down to the match, and add their other records to its two sides.

        Both sides get the nearest first. Return False if `newer` lacks the end of a large entry.
        """
        has_entry = True
        async for page in pages:
            records = page.records
            at = next((n for n, each in enumerate(records) if _is_reached(each, match)), None)
            newer[:0] = records[:at][::-1]
            if at is not None:
                is_match = (records[at].stream, records[at].offset) == (match.stream, match.offset)
                older += records[at + is_match :]  # the match may have been removed since
                break
            if len(newer) > self._after and size_of(newer) > neighbors.WINDOWS_BYTES_MAX // 4:
                del newer[self._after :]
                has_entry = False
        return has_entry

    def _pages(self, source: Source, match: Record, size: int, order: str) -> AsyncGenerator[Page]:
        """Return the pages on one side of the end of the match's entry, from any node with that."""
        applied = max(self._client.session_token, _index_of(match))
        end = Place(None, applied, _index_of(match), {})
        return topic_pages(
            self._client,
            source.stream,
            *((None, end) if order == "desc" else (end, None)),
            order=order,
            page_records=min(size, PAGE_RECORDS),
            where=source.where,
            append_time=match.append_time is not None,
            consistency="local",
            after=applied,
        )


async def _extend(
    side: list[Record], pages: AsyncGenerator[Page], count: int, source: Source, match: Record
) -> bool:
    """Add pages to one side of a match until it has `count` records; return True if they end.

    A filter scans as many bytes as `FILTER_DISTANCE` records of the match's size have, at least.
    """
    pages_left = inf
    if source.where is not None:
        pages_left = ceil(neighbors.FILTER_DISTANCE * size_of([match]) / PAGE_BYTES)
    while len(side) < count and pages_left > 0:
        if (page := await anext(pages, None)) is None:
            return True
        side += page.records
        pages_left -= 1
    return False


def _is_reached(record: Record, match: Record) -> bool:
    """Return whether a descending read has reached or passed the match at `record`."""
    if record.stream == match.stream:
        return offset_of(record) <= offset_of(match)
    return _index_of(record) < _index_of(match)


def _index_of(record: Record) -> int:
    return record.index or 0
