"""Searches and queries of a whole topic, in the order that one partition would give."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial

from ...storage.batches.record import StoredRecord
from ...storage.indexes.tree_entries import Hit
from ..errors import BadSearch
from ..model.patterns import compile_patterns
from ..state.stream import Stream
from ..streams.global_order.order import RecordsRemoved
from ..streams.global_order.partition_searches import (
    BEGINNING,
    HIGHEST,
    LOWEST,
    ByCommit,
    ByValue,
    Match,
    PartitionSearch,
    Point,
)
from ..streams.global_order.positions import GlobalPosition
from ..streams.global_order.record_positions import places_of
from ..streams.global_order.search_merge import SearchMerge
from ..streams.search.cursors import Cursor, QueryBounds, TopicPosition, encode_cursor
from ..streams.search.parts import Page, size_of
from ..streams.search.query_pages import QueryRequest, query_page, search_for_query
from ..streams.search.search import Search
from ..streams.search.searches import check_retained, checked_cursor, prepare_search
from ..streams.search.terms import SearchRequest
from .indexes import Indexes
from .reads import Reads
from .topics import Topics


@dataclass(frozen=True, slots=True)
class TopicResult:
    """One page of a search of a topic."""

    matches: list[Match]
    cursor: str | None
    """Cursor of the next page; None on the last one."""
    coverage: float
    """Share of the topic's records that the secondary indexes cover on this node, 0 to 1."""
    partitions: list[Stream]
    trimmed: list[Stream]
    """The partitions whose trimmed records could have been among the results so far."""
    high_watermark: int
    """The first partition's high watermark; in a query, that at its first page."""
    index: int
    """Raft index that this node had applied when the search began."""
    types: dict[str, str]
    """The type that each of `eq`, `ge` and `lt` was interpreted as."""

    @property
    def records(self) -> list[StoredRecord]:
        return [match.record for match in self.matches]


class TopicSearches:
    """The API for searches that merge a topic's partitions. It holds no state.

    Indexes are named as in the first partition. A cursor is one point in the order of the search,
    and so knows nothing of the partitions; that of a stream which has since grown is accepted too.
    """

    def __init__(self, reads: Reads, topics: Topics, indexes: Indexes) -> None:
        self._reads = reads
        self._topics = topics
        self._indexes = indexes

    async def search(
        self, topic: str, index: str, asked: SearchRequest, page: Page, cursor: str | None
    ) -> TopicResult:
        """Fill `page` with the records that a search of `index` finds.

        Raises UnknownStream, UnknownIndex, BadSearch, NotReady.
        """
        reads, is_down = self._reads, asked.is_descending
        partitions, applied = self._topics.partitions(topic), reads.order.applied_index
        first = partitions[0]
        own = prepare_search(first, index, asked, first)
        identity = first, own.definition.id, own.digest
        known = None if cursor is None else checked_cursor(cursor, *identity, in_topic=True)

        def part_in(stream: Stream) -> PartitionSearch:
            search, top = prepare_search(stream, index, asked, first), stream.next_offset
            if asked.eq is not None:
                build = partial(reads.searches.for_one_value, search)
                return ByCommit(reads, stream, page.budget, is_down=is_down, end=top, build=build)
            fill = partial(reads.searches.fill_by_value, search, top)
            return ByValue(reads, stream, page.budget, is_down=is_down, fill=fill)

        searches = [part_in(each) for each in partitions if each.next_offset]
        end, coverage = first.next_offset, self._indexes.coverage(partitions, [index])
        if known is None:
            start = None if asked.eq is None else _first_point(applied, is_down=is_down)
        elif known.topic is None:
            start = await self._point_before_growth(known, first, is_down=is_down)
        else:
            start = _point_of(known)
        matches, point = await self._merge(searches, page, start, is_down=is_down)
        cursor = None if point is None else _cursor_at(point, *identity, applied)
        is_newest_first = is_down and asked.eq is not None
        trimmed = await self._trimmed(partitions, page, matches, point, is_newest_first)
        types = own.terms.types()
        return TopicResult(matches, cursor, coverage, partitions, trimmed, end, applied, types)

    async def query(
        self, topic: str, asked: QueryRequest, page: Page, cursor: str | None
    ) -> TopicResult:
        """Fill `page` with a query's matches among the records that existed at its first page.

        `asked.after` must be -1 or None, unless the query began before the stream had partitions.
        Raises UnknownStream, UnknownIndex, BadSearch, OffsetTrimmed, NotReady.
        """
        reads, is_down = self._reads, asked.is_descending
        partitions, applied = self._topics.partitions(topic), reads.order.applied_index
        first = partitions[0]
        identity = first, 0, asked.digest(first, first, reads.sources_in(first, asked.names))
        coverage = self._indexes.coverage(partitions, asked.indexes, asked.names)
        bounds, until = QueryBounds(0, first.next_offset, asked.from_ms, asked.to_ms), applied
        start = _first_point(applied, is_down=is_down)
        if cursor is not None:
            known = checked_cursor(cursor, *identity, in_topic=True)
            if known.moment is None:
                raise BadSearch("cursor: it belongs to another search", field="cursor")
            bounds = known.moment
            if known.topic is None:
                matches, cursor = await self._query_before_growth(first, asked, page, cursor)
                is_last = cursor is None and page.room > 0
                trimmed = [first] if first.log_start_offset and (is_last or not is_down) else []
                end = bounds.high_watermark
                return TopicResult(matches, cursor, coverage, partitions, trimmed, end, applied, {})
            start, until = _point_of(known), known.topic.until
        searched = [each for each in partitions if each.next_offset]
        ends = [each.next_offset for each in searched]
        if until < applied and not is_down:
            spots = await reads.order.offsets_at(searched, GlobalPosition(until + 1))
            ends = [spot.offset for spot in spots]
        searches = [
            self._query_in(stream, first, asked, bounds, end, page)
            for stream, end in zip(searched, ends, strict=True)
        ]
        matches, point = await self._merge(searches, page, start, is_down=is_down)
        if asked.after is not None:
            for stream in await self._trimmed_in(partitions, 0 if is_down else start[1].entry):
                check_retained(stream, 0)
        cursor = None if point is None else _cursor_at(point, *identity, applied, bounds, until)
        trimmed = await self._trimmed(partitions, page, matches, point, is_down)
        end = bounds.high_watermark
        return TopicResult(matches, cursor, coverage, partitions, trimmed, end, applied, {})

    def _query_in(
        self,
        stream: Stream,
        first: Stream,
        asked: QueryRequest,
        bounds: QueryBounds,
        end: int,
        page: Page,
    ) -> ByCommit:
        """Return a partition's part in a page of a query, below its offset `end`."""
        reads, is_down = self._reads, asked.is_descending

        def build(step: Page) -> Search:
            sources = reads.sources_in(stream, asked.names)
            digest = asked.digest(stream, first, sources)
            return search_for_query(
                reads.searches, stream, asked, bounds, digest, first, sources, step
            )

        older_until = reads.lower_bound_for_time if is_down else reads.find_timestamp
        find_start = partial(older_until, stream.name, bounds.from_ms) if bounds.from_ms else None
        return ByCommit(
            reads, stream, page.budget, is_down=is_down, end=end, build=build, find_start=find_start
        )

    async def _merge(
        self, searches: Sequence[PartitionSearch], page: Page, start: Point | None, *, is_down: bool
    ) -> tuple[list[Match], Point | None]:
        """Fill `page` from `start` on; None is the beginning of a range or prefix."""
        if start is None:
            start = HIGHEST if is_down else LOWEST
        else:
            spots = await self._reads.order.offsets_at([each.stream for each in searches], start[1])
            for search, spot in zip(searches, spots, strict=True):
                search.resume(start, spot)
        merge = SearchMerge(searches, page, start, is_down=is_down)
        return merge.matches, await merge.fill()

    # ---- trims

    async def _trimmed(
        self,
        partitions: Sequence[Stream],
        page: Page,
        matches: Sequence[Match],
        rest: Point | None,
        is_newest_first: bool,
    ) -> list[Stream]:
        """Return `TopicResult.trimmed`, for a page after which the search continues at `rest`.

        The newest matches are complete until they pass the oldest record of a trimmed partition.
        """
        reached = rest if page.room else matches[-1].point
        if not is_newest_first or reached is None:
            return await self._trimmed_in(partitions, 0)
        position = reached[1]
        candidates = await self._trimmed_in(partitions, position.entry)
        spots = await self._reads.order.offsets_at(candidates, position)
        return [
            stream
            for stream, spot in zip(candidates, spots, strict=True)
            if spot.offset <= stream.log_start_offset
        ]

    async def _trimmed_in(self, partitions: Sequence[Stream], since: int) -> list[Stream]:
        """Return the partitions that a trim has cost records of the Raft entry `since` or later."""
        trimmed = [each for each in partitions if each.log_start_offset]
        if trimmed and since:
            order, patterns = self._reads.order, compile_patterns(partitions[0].name)
            with suppress(RecordsRemoved):
                ids = {gap.id for gap in await order.gaps(patterns, since - 1, order.applied_index)}
                return [each for each in trimmed if each.identity in ids]
        return trimmed

    # ---- cursors from the time when the first partition was the only one

    async def _point_before_growth(self, cursor: Cursor, first: Stream, *, is_down: bool) -> Point:
        """Return the point of such a cursor in a search of one index."""
        value, offset = cursor.value or b"", cursor.offset
        if value and not is_down:
            offset += 1
        position = GlobalPosition(cursor.applied_index + 1)
        if offset < first.next_offset:
            known = (await places_of(self._reads, first, [offset])).get(offset)
            own = BEGINNING if known is None else GlobalPosition(*known[:2], first.id, offset)
            position = min(position, own)
        return value, position

    async def _query_before_growth(
        self, first: Stream, asked: QueryRequest, page: Page, cursor: str
    ) -> tuple[list[Match], str | None]:
        """Continue a query at such a cursor. The other partitions have only later records."""
        reads = self._reads
        records, next_cursor, _ = await query_page(
            reads.searches,
            first,
            asked,
            page,
            cursor=cursor,
            applied_index=reads.order.applied_index,
            find_timestamp=partial(reads.find_timestamp, first.name),
            sources=reads.sources_in(first, asked.names),
        )
        known = await places_of(reads, first, [each.offset for each in records])
        if asked.after is not None and records:
            check_retained(first, min(records[0].offset, records[-1].offset))
        matches = []
        for record in records:
            if record.offset in known:
                position = GlobalPosition(*known[record.offset][:2], first.id, record.offset)
                matches.append(Match((b"", position), first, record, size_of(record)))
        return matches, next_cursor


def _first_point(applied_index: int, *, is_down: bool) -> Point:
    """Return the point at which a search by commit begins."""
    return (b"", GlobalPosition(applied_index + 1)) if is_down else LOWEST


def _point_of(cursor: Cursor) -> Point:
    at = cursor.topic
    assert at is not None
    return cursor.value or b"", GlobalPosition(at.entry, at.number, at.stream_id, cursor.offset)


def _cursor_at(
    point: Point,
    first: Stream,
    index_id: int,
    digest: bytes,
    applied_index: int,
    bounds: QueryBounds | None = None,
    until: int = 0,
) -> str:
    value, (entry, number, stream_id, offset) = point
    position = Hit(value, offset) if value else offset
    in_topic = TopicPosition(entry, number, stream_id, until)
    return encode_cursor(first.id, index_id, digest, applied_index, position, bounds, in_topic)
