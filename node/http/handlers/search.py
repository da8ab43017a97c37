"""Searches: records by a secondary index, and the newest record of a key."""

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
"""Limit of a page's keys, values and headers; a single record may be larger."""
_HELD_BYTES: Final = 2 * PAGE_BYTES_MAX


class SearchQuery(StreamQuery, frozen=True, kw_only=True):
    index: str
    """Name of a secondary index."""
    eq: str | UnsetType = UNSET
    """Find this exact value, read as `type` says."""
    ge: str | UnsetType = UNSET
    """Find values at or above this one."""
    lt: str | UnsetType = UNSET
    """Find values below this one."""
    prefix: str | UnsetType = UNSET
    """Find texts with this prefix."""
    type: TermType = "auto"
    """Type of `eq`, `ge` and `lt`. `text`: literal text. `json`: a JSON value, so `4711` is a
    number and `"4711"` a text. `auto`: JSON on a `value:` index if it parses, else text."""
    limit: Annotated[int, Meta(ge=1, le=10_000)] = 500
    """Most records to return."""
    cursor: str | UnsetType = UNSET
    """The `cursor` of the previous page."""
    order: Literal["asc", "desc"] = "asc"
    """Order of the results: by offset with `eq`, else by value; `desc` reverses it."""


class KeyQuery(StreamQuery, frozen=True, kw_only=True):
    as_of: Count | UnsetType = UNSET
    """Consider only records at or below this offset."""


class SearchPage(msgspec.Struct, Generic[R]):
    """A page of search results."""

    stream: str
    id: str
    records: Sequence[R]
    cursor: str | None
    """The cursor of the next page, valid on any node; null at the end. A short or empty page may
    still have one."""
    coverage: float
    """Share of the stream that the secondary index covers on this node, 0 to 1."""
    log_start_offset: int
    high_watermark: int
    index: int
    term: int
    lag_ms: int
    types: dict[str, str]
    """The types that `eq`, `ge` and `lt` were read as: `text`, `number`, `boolean` or `null`."""
    partitions: list[str] | UnsetType
    """Names of the stream's partitions, if it has several. Only the one asked for is searched."""


async def search_records(request: Request, query: SearchQuery) -> web.StreamResponse:
    """Find records by a secondary index.

    Give `eq`, `prefix`, or one or both of `ge` and `lt`. The results are correct even while the
    index is being built.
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
    """Wait until this node is as fresh as the query wants, and as the cursor's page was."""
    if cursor is not None:
        shown = request.context.live_replica().indexes.cursor_index(cursor)
        after = shown if isinstance(query.after, UnsetType) else max(shown, query.after)
        query = msgspec.structs.replace(query, after=after)
    await reach_level(request, query)


def _asked(request: Request, query: SearchQuery) -> Asked:
    """Return the search terms, as bytes: a key need not be UTF-8."""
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
