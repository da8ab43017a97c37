"""Secondary indexes: their definitions, and searches in them."""

from __future__ import annotations

from collections import Counter
from collections.abc import AsyncIterator, Iterable
from dataclasses import dataclass, field
from functools import partial

from ...storage.batches.record import StoredRecord
from .. import levels
from ..engine.engine import Engine
from ..errors import BadSearch, NotReady, unknown_index
from ..model.patterns import Patterns
from ..runtime.steps import in_steps
from ..state.commands import CreateIndex, DropIndex
from ..state.index_definitions import IndexInfo, refusal_to_replace
from ..state.stream import Stream
from ..streams.indexes.indexer import Indexer
from ..streams.indexes.tree_content import value_extractor
from ..streams.search.cursors import decode_cursor
from ..streams.search.parts import Budget, FilterCounts, Page
from ..streams.search.query_pages import QueryRequest, query_page
from ..streams.search.searches import index_definition, index_on, require_live_record
from ..streams.search.tally import CountingPage, Counts
from ..streams.search.terms import SearchRequest, Terms
from .conditions import check_query_level
from .reads import Reads, lag_ms
from .writes import Writes

_STREAMS_PER_STEP = 250


@dataclass(frozen=True, slots=True)
class SearchResult:
    """One page of a search's results."""

    records: list[StoredRecord]
    cursor: str | None
    """Cursor of the next page; None on the last one."""
    coverage: float
    """Share of the stream's records that the secondary index covers on this node, 0 to 1."""
    id: str
    """The stream's id."""
    log_start_offset: int
    high_watermark: int
    index: int
    """Raft index that this node had applied when the search began."""
    term: int
    lag_ms: int
    types: dict[str, str]
    """The type that each of `eq`, `ge` and `lt` was interpreted as."""
    partition: str | None = None
    """Name of the partition that the page is from, in a search of a topic."""
    counts: Counts = field(default_factory=Counter)
    """The page's partial counts, instead of `records`, if the query asks for them."""


class Indexes:
    """The API for secondary indexes: definitions, searches and reads by key.

    Holds no state. Definitions are replicated and changed on the leader; index contents are local
    to each node, and searches run on any node over a committed prefix of the stream.
    """

    def __init__(self, writes: Writes, reads: Reads) -> None:
        self._writes = writes
        self._reads = reads
        self._engine: Engine
        self._indexer: Indexer

    def attach(self, engine: Engine) -> None:
        self._engine = engine
        self._indexer = engine.background.indexer

    # ---- definitions

    async def create(
        self,
        stream: str,
        name: str,
        kind: str,
        on: str,
        *,
        replaces: bool = False,
        timeout_s: float,
    ) -> tuple[IndexInfo, bool]:
        """Create a secondary index; return it, and True if no index of that name existed.

        An index with a different `on` is replaced only with `replaces`: conditions may rely on it.
        Raises UnknownStream, TooManyIndexes, InvalidRequest and the errors of `Writes`.
        """
        machine = self._engine.machine
        found = machine.streams.get(stream)
        known = found.indexes.get(name) if found is not None else None
        # Apply decides where it can, because a deposed leader's state may be outdated.
        is_checked_here = not replaces and machine.feature_level < levels.INDEX_REPLACEMENT
        if is_checked_here and (refusal := refusal_to_replace(stream, name, known, on)) is not None:
            raise refusal
        # An older leader would find nothing in it, and let every condition hold.
        if value_extractor(on).is_array and (known is None or known.on != on):
            check_query_level(self._engine.machine)
        command = CreateIndex(stream, name, kind, on, self._writes.wall_ms(), replaces)
        definition, created = await self._writes.call(command, timeout_s)
        return self._indexer.describe(stream, name, definition), created

    async def drop(self, stream: str, name: str, *, timeout_s: float) -> None:
        """Drop a secondary index. Raises UnknownStream, UnknownIndex, errors of `Writes`."""
        await self._writes.call(DropIndex(stream, name, self._writes.wall_ms()), timeout_s)

    def info(self, stream: str, name: str) -> IndexInfo:
        """Return a secondary index as this node has it. Raises UnknownStream, UnknownIndex."""
        found = self._reads.find(stream)
        if name not in found.indexes:
            raise unknown_index(stream, name)
        return self._indexer.describe(stream, name, found.indexes[name])

    def of_stream(self, stream: str) -> list[IndexInfo]:
        """Return a stream's secondary indexes, by name. Raises UnknownStream."""
        found = self._reads.find(stream)
        return [
            self._indexer.describe(stream, name, found.indexes[name])
            for name in sorted(found.indexes)
        ]

    async def all(
        self, patterns: Patterns | None = None
    ) -> AsyncIterator[dict[str, list[IndexInfo]]]:
        """Yield the secondary indexes by stream, in steps; even before this node has caught up."""
        streams = [stream for stream in self._engine.machine.streams.values() if stream.indexes]
        async for step in in_steps(streams, _STREAMS_PER_STEP):
            yield {
                stream.name: [
                    self._indexer.describe(stream.name, name, definition)
                    for name, definition in stream.indexes.items()
                ]
                for stream in step
                if stream.indexes and (patterns is None or patterns.match(stream.name))
            }

    # ---- searches

    @property
    def filter_counts(self) -> FilterCounts:
        return self._reads.searches.counts

    @staticmethod
    def cursor_index(cursor: str) -> int:
        """Return the Raft index that a node must apply to resume at `cursor`. Raises BadSearch."""
        return decode_cursor(cursor).applied_index

    async def search(
        self,
        stream: str,
        index: str,
        asked: SearchRequest,
        *,
        limit: int,
        bytes_max: int,
        cursor: str | None = None,
        topic: str | None = None,
        budget: Budget | None = None,
    ) -> SearchResult:
        """Return one page of the committed records that a search of `index` finds.

        With `topic`, `stream` is one of its partitions, and `index` is an index of `topic`.

        Raises UnknownStream, UnknownIndex, BadSearch, NotReady.
        """
        found, core = self._reads.find(stream), self._engine.core
        applied_index = core.applied_index()
        high_watermark = found.next_offset
        first = None if topic is None else self._reads.find(topic)
        try:
            records, next_cursor = await self._reads.searches.search(
                found,
                index,
                asked,
                limit=limit,
                bytes_max=bytes_max,
                cursor=cursor,
                applied_index=applied_index,
                topic=first,
                budget=budget,
            )
        except NotReady:
            if (used := index_definition(found, index, first)) in found.indexes.values():
                raise
            raise BadSearch(
                f"index: {stream} has no btree index on {used.on}, and too many records to sort"
                f" without one: create it with `cute index create {topic} {index} {used.on}"
                " --all-partitions`",
                field="index",
            ) from None
        info = self._describe_used_index(found, index, first)
        return SearchResult(
            records,
            next_cursor,
            info.coverage,
            found.identity,
            found.oldest_offset,
            high_watermark,
            applied_index,
            core.term(),
            lag_ms(core),
            Terms(asked, value_extractor(info.on)).types(),
        )

    async def query(
        self,
        stream: str,
        asked: QueryRequest,
        *,
        limit: int,
        bytes_max: int,
        cursor: str | None,
        topic: str | None = None,
        budget: Budget | None = None,
    ) -> SearchResult:
        """Return one page of a query's matches among the records that existed at its first page.

        `topic` is as in `search`. Raises UnknownStream, UnknownIndex, BadSearch, OffsetTrimmed,
        NotReady.
        """
        found, core = self._reads.find(stream), self._engine.core
        check_query_level(self._engine.machine)
        applied_index = core.applied_index()
        first = None if topic is None else self._reads.find(topic)
        used = [self._describe_used_index(found, name, first) for name in asked.indexes]
        sources = self._reads.sources_in(found, asked.names)
        names = [index_on(found, on) for on in sources.values()]
        used += [self.info(stream, name) for name in names if name is not None]
        coverage = min((each.coverage for each in used), default=1.0)
        page = Page(limit, bytes_max, budget=budget)
        if asked.count is not None:
            step_ms, by = asked.count
            page = CountingPage(
                step_ms, None if by is None else value_extractor(sources[by]), budget
            )
        older_until = (
            self._reads.lower_bound_for_time if asked.is_descending else self._reads.find_timestamp
        )
        records, next_cursor, high_watermark = await query_page(
            self._reads.searches,
            found,
            asked,
            page,
            cursor=cursor,
            applied_index=applied_index,
            find_timestamp=partial(older_until, stream),
            topic=first,
            sources=sources,
        )
        return SearchResult(
            records,
            next_cursor,
            coverage,
            found.identity,
            found.oldest_offset,
            high_watermark,
            applied_index,
            core.term(),
            lag_ms(core),
            {},
            counts=page.counts if isinstance(page, CountingPage) else Counter(),
        )

    def indexed_names(self, stream: str, names: Iterable[str]) -> set[str]:
        """Return those of a filter's names that an index serves. Raises UnknownStream."""
        found = self._reads.find(stream)
        sources = self._reads.sources_in(found, names)
        return {name for name, on in sources.items() if index_on(found, on) is not None}

    def _describe_used_index(self, stream: Stream, index: str, topic: Stream | None) -> IndexInfo:
        """Describe the index that a search uses; one that the partition lacks covers nothing."""
        if topic is None:
            return self.info(stream.name, index)
        used = index_definition(stream, index, topic)
        name = next((name for name, each in stream.indexes.items() if each == used), index)
        return self._indexer.describe(stream.name, name, used)

    async def newest(self, stream: str, key: bytes, as_of: int | None = None) -> StoredRecord:
        """Return the key's newest record at or below offset `as_of`; a tombstone counts as none.

        Raises UnknownStream, UnknownKey, OffsetTrimmed, NotReady.
        """
        return await self._reads.searches.newest(self._reads.find(stream), key, as_of)

    async def newest_in_topic(self, topic: str, key: bytes) -> tuple[str, StoredRecord]:
        """Return the latest by timestamp of the key's newest records in a topic's partitions, with
        the name of its partition. Raises as `newest` does.
        """
        found: list[tuple[str, StoredRecord]] = []
        for name in self._reads.partitions(topic) or [topic]:
            record = await self._reads.searches.last(self._reads.find(name), key, None)
            if record is not None:
                found = [max([*found, (name, record)], key=lambda each: each[1].timestamp)]
            await self._reads.decoder.pace(0)
        name, record = found[0] if found else (topic, None)
        return name, require_live_record(record)
