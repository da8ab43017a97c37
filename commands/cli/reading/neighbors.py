"""The records on both sides of a match, with a read-ahead for matches that are close together."""

from __future__ import annotations

import asyncio
from bisect import bisect_left
from collections.abc import Sequence
from dataclasses import dataclass, field
from math import inf
from typing import Any, Final, NamedTuple, Protocol

import click
from msgspec.structs import replace

from ....client.api.read_options import PAGE_RECORDS
from ....client.api.reads import PAGE_BYTES
from ....client.async_client import AsyncClient
from ....client.errors import OffsetTrimmed, Refused
from ....client.record import Record
from ....common.partitions import public_name
from ....common.units import KiB, MiB

FILTER_DISTANCE: Final = 100_000
"""Offsets on each side of a match in which a filter looks; a rare value would scan the stream."""
WINDOWS_BYTES_MAX: Final = 16 * MiB
"""Memory of the records that are kept between two matches, in all partitions."""
AHEAD_BYTES_MAX: Final = 2 * MiB
MATCH_BYTES: Final = 256 * KiB
"""Size of the read-ahead that costs about half as much as the two requests for one match."""
SCAN_SPEEDUP: Final = 8
"""Number of records that a node's filter rejects for the cost of one that is fetched."""
_RECORD_BYTES: Final = 256
"""Memory of a record, besides its key, value and headers."""


class Source(NamedTuple):
    """The records among which a match has its neighbors."""

    stream: str
    """The name of one partition, or of a topic."""
    where: str | None

    def reach(self, offset: int) -> tuple[int, float]:
        """Return the start and the exclusive end of the offsets that may be next to `offset`."""
        if self.where is None:
            return 0, inf
        return max(0, offset - FILTER_DISTANCE), offset + 1 + FILTER_DISTANCE


class Neighbors(NamedTuple):
    """The records on both sides of a match, each from oldest to newest."""

    older: list[Record]
    newer: list[Record]


class _Sized(Protocol):
    size: int


class Windows[W: _Sized]:
    """The windows of records that are kept between two matches, within `WINDOWS_BYTES_MAX`."""

    def __init__(self) -> None:
        self._windows: dict[Source, W] = {}
        """The windows, the least recently used first."""
        self._size = 0

    @property
    def share(self) -> int:
        """Bytes that a window which has been taken may read ahead."""
        return WINDOWS_BYTES_MAX // (2 * (len(self._windows) + 1))

    def take(self, source: Source) -> W | None:
        """Remove and return the window of a source, if it has one."""
        if (window := self._windows.pop(source, None)) is not None:
            self._size -= window.size
        return window

    def keep(self, source: Source, window: W) -> None:
        """Add a window unless it is empty, and drop the oldest ones that no longer fit."""
        if window.size:
            self._windows[source] = window
            self._size += window.size
        while self._size > WINDOWS_BYTES_MAX:
            self.take(next(iter(self._windows)))


@dataclass(slots=True)
class _Window:
    """All records of a source in the offsets `[start, stop)`, and the history of its matches."""

    latest: int
    """Offset of the latest match."""
    is_ascending: bool = True
    credit: int = 0
    """Bytes by which the recent matches would have been cheaper with a read-ahead than without."""
    records: list[Record] = field(default_factory=list)
    start: int = 0
    stop: float = 0
    size: int = 0
    """Memory of the records, in bytes."""

    @property
    def record_size(self) -> int:
        return self.size // len(self.records)

    def move_to(self, offset: int) -> None:
        """Account for the next match: it earns credit, and its distance spends some."""
        span = offset_of(self.records[-1]) - offset_of(self.records[0]) + 1
        offset_cost = max(self.size // span, self.record_size // SCAN_SPEEDUP)
        credit = self.credit + MATCH_BYTES - abs(offset - self.latest) * offset_cost
        self.credit = min(max(0, credit), MATCH_BYTES + AHEAD_BYTES_MAX)
        self.latest, self.is_ascending = offset, offset > self.latest

    def neighbors(self, source: Source, before: int, after: int) -> Neighbors | None:
        """Return the neighbors of the latest match; None if the window may lack any."""
        at = self._position(self.latest)
        if at == len(self.records) or self.records[at].offset != self.latest:
            return None
        start, stop = source.reach(self.latest)
        older = self.records[max(at - before, self._position(start)) : at]
        newer = self.records[at + 1 : min(at + 1 + after, self._position(stop))]
        has_older = len(older) == before or self.start <= start
        has_newer = len(newer) == after or self.stop >= stop
        return Neighbors(older, newer) if has_older and has_newer else None

    def _position(self, offset: float) -> int:
        return bisect_left(self.records, offset, key=offset_of)


class NeighborReader:
    """The reader of `before` and `after` records on the two sides of each match, at least 1 each.

    A match costs two requests, unless an earlier one has fetched its neighbors. The read-ahead
    grows while matches are close together, so sparse ones do not pay for it.
    """

    def __init__(self, client: AsyncClient, before: int, after: int) -> None:
        self._client, self._before, self._after = client, before, after
        self._windows = Windows[_Window]()

    async def read(self, source: Source, match: Record) -> Neighbors:
        """Return the neighbors of a match; fewer if the source has no more within its reach."""
        if (window := self._windows.take(source)) is None:
            window = _Window(offset_of(match))
        else:
            window.move_to(offset_of(match))
        found = window.neighbors(source, self._before, self._after)
        if found is None:
            found = await self._refill(source, window, match)
        self._windows.keep(source, window)
        return found

    async def _refill(self, source: Source, window: _Window, match: Record) -> Neighbors:
        """Fetch the neighbors of a match, and replace the window's records."""
        offset = offset_of(match)
        start, stop = source.reach(offset)
        older, newer = await asyncio.gather(
            self._read_side(source, match, offset, start, self._before, "desc"),
            self._read_side(source, match, offset + 1, stop, self._after, "asc"),
        )
        found = Neighbors((older or [])[::-1], newer or [])
        if older is None or newer is None:
            window.records, window.size = [], 0
            return found
        # Only a match from the global order has an index; as a neighbor it must not.
        window.records = [*found.older, replace(match, index=None), *found.newer]
        window.start = offset_of(older[-1]) if len(older) == self._before else start
        window.stop = offset_of(newer[-1]) + 1 if len(newer) == self._after else stop
        window.size = size_of(window.records)
        try:
            await self._read_ahead(source, window, match)
        except Refused:  # such as a gap, which concerns the user only if it is next to a match
            window.credit = 0
        return found

    async def _read_side(
        self, source: Source, match: Record, offset: int, until: float, limit: int, order: str
    ) -> list[Record] | None:
        """Return the nearest records on one side, the nearest first; None if they were removed."""
        try:
            records = await self._client.read(
                public_name(source.stream),
                offset,
                until=None if source.where is None else int(until),
                limit=limit,
                order=order,
                **self._options(source, match),
            )
        except OffsetTrimmed as trimmed:
            if until < trimmed.log_start_offset <= offset:  # only the far end of the reach is gone
                start = trimmed.log_start_offset
                return await self._read_side(source, match, offset, start, limit, order)
            warn_of_removed(match)
            return None
        return _labeled(records, match)

    async def _read_ahead(self, source: Source, window: _Window, match: Record) -> None:
        """Extend the window in the direction of its matches, as far as its credit allows."""
        size = min(window.credit - MATCH_BYTES, self._windows.share)  # two matches may be chance
        limit = min(size // window.record_size, PAGE_RECORDS)
        if limit <= 0 or (window.stop == inf if window.is_ascending else window.start == 0):
            return
        first, last = offset_of(window.records[0]), offset_of(window.records[-1])
        page = await self._client.read_page(
            public_name(source.stream),
            last + 1 if window.is_ascending else first,
            limit=limit,
            max_bytes=size if source.where is None else min(size * SCAN_SPEEDUP, PAGE_BYTES),
            order="asc" if window.is_ascending else "desc",
            **self._options(source, match),
        )
        records = _labeled(page.records, match)
        window.size += size_of(records)
        if window.is_ascending:
            window.records += records
            is_at_end = page.next_offset >= page.high_watermark
            window.stop = inf if is_at_end else max(window.stop, page.next_offset)
        else:
            window.records[:0] = records[::-1]
            window.start = min(window.start, page.next_offset)

    def _options(self, source: Source, match: Record) -> dict[str, Any]:
        """Return the options of a read from any node that has applied the match's entry."""
        return {
            "where": source.where,
            "append_time": match.append_time is not None,
            "consistency": "local",
            "after": self._client.session_token,
        }


def warn_of_removed(match: Record) -> None:
    click.echo(f"cute: the records around {position_text(match)} were removed", err=True)


def position_text(record: Record) -> str:
    return f"offset {record.offset}" + ("" if record.stream is None else f" of {record.stream}")


def offset_of(record: Record) -> int:
    return record.offset or 0


def _labeled(records: list[Record], match: Record) -> list[Record]:
    """Return the records with the match's `stream`."""
    if match.stream is None:
        return records
    return [replace(each, stream=match.stream) for each in records]


def size_of(records: Sequence[Record]) -> int:
    size = sum(len(each.key or b"") + len(each.value or b"") for each in records)
    headers = (header for each in records if each.headers for header in each.header_list)
    size += sum(_RECORD_BYTES + len(name) + len(value or b"") for name, value in headers)
    return size + _RECORD_BYTES * len(records)
