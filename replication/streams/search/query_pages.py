"""Pagination of a search by query; every page ends at the first page's high watermark."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass
from typing import NamedTuple

import msgspec
from xxhash import xxh3_64_digest

from cute_logger.common.moments import END_MS
from cute_logger.common.where import field_names
from cute_logger.storage.batches.record import StoredRecord

from ...errors import BadSearch
from ...model.types import AskedItems
from ...state.stream import Stream
from .cursors import QueryBounds, encode_cursor
from .filter import NO_FILTER, Filter
from .parts import Page
from .search import Search
from .searches import Searches, check_retained, checked_cursor, index_definition
from .tally import CountRequest


@dataclass(frozen=True, slots=True)
class QueryRequest:
    """A client's search by query."""

    items: AskedItems
    after: int | None = None
    """Return matches after this offset, and fail if any were trimmed; None for all retained."""
    from_ms: int = 0
    """Earliest timestamp to return."""
    to_ms: int = END_MS
    """Exclusive upper bound on timestamps."""
    is_descending: bool = False
    filter: Filter = NO_FILTER
    """Further conditions. Cursors depend only on its `where`: programs have stored them."""
    count: CountRequest | None = None
    """The way to count the matches, if they are not to be returned."""

    @property
    def names(self) -> list[str]:
        """The names of the fields that `where` and `count` refer to."""
        by = [] if self.count is None or self.count.by is None else [self.count.by]
        return field_names(self.filter.where or ()) + by

    @property
    def indexes(self) -> list[str]:
        """The names of the query's secondary indexes, sorted."""
        return sorted({term.index for item in self.items for term in item if term.index})

    def digest(
        self, stream: Stream, topic: Stream | None, sources: Mapping[str, str] | None
    ) -> bytes:
        """Return the digest for the query's cursors. Raises UnknownIndex."""
        ids = [index_definition(stream, name, topic).id for name in self.indexes]
        parts = (self.items, ids, self.after, self.is_descending)
        where = self.filter.where
        more = (where, self.count, sources) if where or self.count else ()
        return xxh3_64_digest(msgspec.msgpack.encode((*parts, *more)))


class QueryPage(NamedTuple):
    """One page of a search by query."""

    records: list[StoredRecord]
    cursor: str | None
    high_watermark: int
    """The stream's high watermark when the first page was begun."""


async def query_page(
    searches: Searches,
    stream: Stream,
    asked: QueryRequest,
    page: Page,
    *,
    cursor: str | None,
    applied_index: int,
    find_timestamp: Callable[[int], Awaitable[int]],
    topic: Stream | None = None,
    sources: Mapping[str, str] | None = None,
) -> QueryPage:
    """Fill `page` with the records that match the query.

    `find_timestamp` returns an offset below which all records are older than a timestamp.
    `topic` is as in `index_definition`. `sources` has the source of each of `asked.names`.
    For a count, `page` must be a `Tally`.

    Raises UnknownIndex, UnknownStream, BadSearch; OffsetTrimmed if records after `asked.after` are
    gone.
    """
    digest = asked.digest(stream, topic, sources)
    if cursor is None:
        end, start = stream.next_offset, 0 if asked.after is None else asked.after + 1
        if asked.after is not None:
            check_retained(stream, start)
        if asked.from_ms:
            start = max(start, await find_timestamp(asked.from_ms))
        moment = QueryBounds(min(start, end), end, asked.from_ms, asked.to_ms)
        at = end if asked.is_descending else moment.start
    else:
        known = checked_cursor(cursor, stream, 0, digest)
        if known.moment is None or known.moment.high_watermark > stream.next_offset:
            raise BadSearch("cursor: it belongs to another search", field="cursor")
        moment, at = known.moment, min(known.offset, known.moment.high_watermark)
    search = search_for_query(searches, stream, asked, moment, digest, topic, sources, page)
    if asked.is_descending:
        start, position = moment.start, await search.fill_descending(moment.start, at)
    else:
        start, position = at, await search.fill_ascending(at, moment.high_watermark)
    if asked.after is not None:
        check_retained(stream, start)  # a search skips trimmed records
    if position is not None:
        cursor = encode_cursor(stream.id, 0, digest, applied_index, position, moment)
    return QueryPage(page.records, None if position is None else cursor, moment.high_watermark)


def search_for_query(
    searches: Searches,
    stream: Stream,
    asked: QueryRequest,
    moment: QueryBounds,
    digest: bytes,
    topic: Stream | None,
    sources: Mapping[str, str] | None,
    page: Page,
) -> Search:
    """Return the means to fill `page` with a query's matches, within the times of `moment`."""
    # Records carry their own timestamps, in any order, so a time range has no end offset.
    to_ms = moment.to_ms if moment.to_ms < END_MS else END_MS + 1
    times = range(moment.from_ms, to_ms) if moment.from_ms or to_ms < END_MS else None
    query = searches.query(stream, asked.items, topic=topic)
    if (wanted := asked.filter._replace(times=times)) != NO_FILTER:
        offsets = range(moment.start, moment.high_watermark)
        query = searches.filtered(stream, query, wanted, sources or {}, offsets)
    # `KnownMatches` would keep each text alive, and has no bound on their size.
    is_known = asked.count is None and asked.filter == Filter(asked.filter.where)
    identity = (stream.id, digest, times) if is_known else None
    return searches.build_search(stream, query, page, identity)
