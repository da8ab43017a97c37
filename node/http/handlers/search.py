"""Searches: records by what an index is on, and the newest one of a key."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Annotated, Final, Generic, Literal
from urllib.parse import unquote_to_bytes

import msgspec
from aiohttp import web
from msgspec import UNSET, Meta, UnsetType

from ....replication.calls.indexes import SearchResult
from ....replication.errors import UnknownIndex, UnknownKey
from ....replication.search.terms import Asked
from ....storage.batches.record import StoredRecord
from ....storage.indexes.values import TermType
from ...requests.admission.context import Context
from ...requests.names import checked_index
from ...requests.queries import Count, StreamQuery
from ...requests.reads.freshness import before_refusing, check_lag, with_stream
from ...requests.reads.pages import R, TextRecord, as_packed, as_text
from ..answers import answer, deliver, prefers_msgpack
from ..request import Request, partitions_of, reach_level
from .reads import answered

PAGE_BYTES_MAX: Final = 1 << 20
"""Of keys, values and headers; one record may be larger."""
_HELD_BYTES: Final = 2 * PAGE_BYTES_MAX


class SearchQuery(StreamQuery, frozen=True, kw_only=True):
    index: str
    """Name of an index."""
    eq: str | UnsetType = UNSET
    """The value itself, of a `type`."""
    ge: str | UnsetType = UNSET
    """Values from here on."""
    lt: str | UnsetType = UNSET
    """Values below this one."""
    prefix: str | UnsetType = UNSET
    """Texts that begin like this."""
    type: TermType = "auto"
    """Type of `eq`, `ge` and `lt`. `text`: texts, as they stand. `json`: what they say in JSON,
    `4711` a number and `"4711"` a text. `auto`: on a `value:` index what they say in JSON, if they
    are some; else texts.
    """
    limit: Annotated[int, Meta(ge=1, le=10_000)] = 500
    """Records at most."""
    cursor: str | UnsetType = UNSET
    """Where to go on, from the page before."""
    order: Literal["asc", "desc"] = "asc"
    """By offset with `eq`, else by value; `desc` turns it around."""


class KeyQuery(StreamQuery, frozen=True, kw_only=True):
    as_of: Count | UnsetType = UNSET
    """The newest record at or below this offset."""


class SearchPage(msgspec.Struct, Generic[R]):
    """A page of what a search finds."""

    stream: str
    id: str
    records: Sequence[R]
    cursor: str | None
    """Where to go on, on any node; null: there is nothing more. A page may be short, even empty,
    and have one.
    """
    coverage: float
    """Share of the stream that the index covers on this node, 0 to 1."""
    log_start_offset: int
    high_watermark: int
    index: int
    term: int
    lag_ms: int
    types: dict[str, str]
    """The type of `eq`, `ge` and `lt` as they were taken: `text`, `number`, `boolean` or `null`."""
    partitions: list[str] | UnsetType
    """Names, of a stream with several. Only the one that was asked for is searched."""


async def search_records(request: Request, query: SearchQuery) -> web.StreamResponse:
    """Find records by what an index is on.

    Give `eq`, `prefix`, or `ge` and `lt`, of which one is enough. Right also while the index is
    being built.
    """
    name = request.names["stream"]
    index = checked_index("index", query.index)
    asked = _asked(request, query)
    cursor = None if isinstance(query.cursor, UnsetType) else query.cursor
    context = request.context
    await _reach(request, query, cursor)
    await with_stream(context, name, query.stream_id)
    context.answers.take(_HELD_BYTES)
    try:
        try:
            result = await _search(context, name, index, asked, query.limit, cursor)
        except UnknownIndex:
            await before_refusing(context)
            result = await _search(context, name, index, asked, query.limit, cursor)
        check_lag(query, result.lag_ms)
        body = await _describe(request, name, result)
        # Written out here: its bytes are counted until the client has them.
        response = answer(request, body)
        await deliver(request, response)
    finally:
        context.answers.give_back(_HELD_BYTES)
    return response


async def _search(
    context: Context, name: str, index: str, asked: Asked, limit: int, cursor: str | None
) -> SearchResult:
    return await context.live_replica().indexes.search(
        name, index, asked, limit=limit, bytes_max=PAGE_BYTES_MAX, cursor=cursor
    )


async def _reach(request: Request, query: SearchQuery, cursor: str | None) -> None:
    """Who goes on at a cursor sees no less than the page before, on whichever node."""
    if cursor is not None:
        shown = request.context.live_replica().indexes.cursor_index(cursor)
        after = shown if isinstance(query.after, UnsetType) else max(shown, query.after)
        query = msgspec.structs.replace(query, after=after)
    await reach_level(request, query)


def _asked(request: Request, query: SearchQuery) -> Asked:
    """Terms are bytes: a key need not be UTF-8."""
    terms = {
        name: text.encode(errors="surrogateescape")
        for name, text in request.parameters.items()
        if name in ("eq", "ge", "lt", "prefix")
    }
    return Asked(**terms, is_descending=query.order == "desc", type=query.type)


async def _describe(
    request: Request, name: str, result: SearchResult
) -> SearchPage[TextRecord | StoredRecord]:
    return SearchPage(
        name,
        result.id,
        await answered(request, result.records),
        result.cursor,
        result.coverage,
        result.log_start_offset,
        result.high_watermark,
        result.index,
        result.term,
        result.lag_ms,
        result.types,
        partitions_of(request, name),
    )


async def get_newest(request: Request, query: KeyQuery) -> web.Response:
    """Get the newest record of a key.

    A key whose newest record is a tombstone is unknown, as it will be after compaction.
    """
    name = request.names["stream"]
    key = unquote_to_bytes(request.rel_url.raw_path.rpartition("/")[2])
    context = request.context
    await reach_level(request, query)
    info = await with_stream(context, name, query.stream_id)
    as_of = None if isinstance(query.as_of, UnsetType) else query.as_of
    if as_of is not None and as_of >= info.high_watermark:
        await before_refusing(context)
    replica = context.live_replica()
    try:
        record = await replica.indexes.newest(name, key, as_of)
    except UnknownKey:
        if query.consistency != "local" or replica.status.is_leader:
            raise
        await before_refusing(context)
        record = await replica.indexes.newest(name, key, as_of)
    check_lag(query, replica.status.lag_ms)
    return answer(request, as_packed(record) if prefers_msgpack(request) else as_text(record))
