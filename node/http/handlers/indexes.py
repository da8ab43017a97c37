"""Secondary indexes of a stream: create, alter, describe, list, drop."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import suppress
from functools import partial
from typing import Annotated, Literal

import msgspec
from aiohttp import web
from msgspec import Meta

from cute_logger.replication.errors import UnknownIndex, UnknownStream
from cute_logger.replication.state.index_definitions import IndexInfo
from cute_logger.storage.indexes.values import parse_source

from ...requests.listings.body import ListingBody
from ...requests.problems import invalid
from ...requests.queries import LevelQuery, WriteQuery
from ...requests.reads.freshness import find_or_catch_up, stream_or_catch_up
from ..listing_queries import ListingQuery, TopRows
from ..listings import ListingEncoder, respond_with_listing
from ..request import Request, wait_for_consistency
from ..responses import respond


class IndexQuery(WriteQuery, frozen=True, kw_only=True):
    replace: Literal[0, 1] = 0
    """If 1, rebuild an existing index of this name that has a different `on`."""


class IndexBody(msgspec.Struct, forbid_unknown_fields=True):
    kind: Literal["btree", "bloom"]
    """The kind of index. `btree`: equality, ranges, prefixes. `bloom`: equality alone; small."""
    on: Annotated[str, Meta(min_length=1, max_length=512)]
    """The indexed part of a record: `key`, `header:NAME`, or `value:/json/pointer`. Every element
    of an array: `header:NAME[]`, or `*` in the pointer, as in `value:/tags/*`."""


class Indexes(msgspec.Struct):
    indexes: list[IndexInfo]
    """The stream's secondary indexes, sorted by name."""


class AllIndexes(msgspec.Struct):
    streams: dict[str, list[IndexInfo]]
    """Secondary indexes by stream name."""
    total: int | msgspec.UnsetType = msgspec.UNSET
    """With `limit`: the number of indexes that match."""


async def put_index(request: Request, query: IndexQuery, body: IndexBody) -> web.Response:
    """Create a secondary index of a stream, or change its kind.

    On a topic, every partition gets it, all or none.

    Every node builds its own copy while appends continue. If an index of this name has a different
    `on`, the request is refused unless `replace` is 1. Any change requires the role `admin`.
    """
    stream, name = _stream_and_index(request)
    replica = request.context.live_replica()
    if not request.caller.may("admin"):
        # Nothing is proposed: the command would recreate an index that is being dropped.
        await replica.reads.barrier(timeout_s=query.timeout_ms / 1000)
        with suppress(UnknownStream, UnknownIndex):
            info = replica.indexes.info(stream, name, is_bare=request.target.is_bare)
            if (info.kind, info.on) == (body.kind, body.on) and not info.missing_in:
                return respond(request, info)
        request.caller.check("admin")
    try:
        parse_source(body.on)
    except ValueError as error:
        raise invalid("on", f"{error}, got {body.on[:80]!r}") from None
    info, created = await replica.indexes.create(
        stream,
        name,
        body.kind,
        body.on,
        replaces=bool(query.replace),
        is_bare=request.target.is_bare,
        timeout_s=query.timeout_ms / 1000,
    )
    return respond(request, info, status=201 if created else 200)


async def delete_index(request: Request, query: WriteQuery) -> web.Response:
    """Remove a secondary index."""
    stream, name = _stream_and_index(request)
    replica = request.context.live_replica()
    await replica.indexes.drop(
        stream, name, is_bare=request.target.is_bare, timeout_s=query.timeout_ms / 1000
    )
    return web.Response(status=204)


async def get_index(request: Request, query: LevelQuery) -> web.Response:
    """Describe a secondary index on this node."""
    stream, name = _stream_and_index(request)
    context = request.context
    await stream_or_catch_up(context, stream)
    find = partial(
        context.live_replica().indexes.info, stream, name, is_bare=request.target.is_bare
    )
    info = await find_or_catch_up(context, find, UnknownIndex)
    return respond(request, info)


async def list_indexes(request: Request, query: LevelQuery) -> web.Response:
    """List a stream's secondary indexes on this node."""
    stream = request.match_info["stream"]
    context = request.context
    await stream_or_catch_up(context, stream)
    infos = context.live_replica().indexes.of_stream(stream, is_bare=request.target.is_bare)
    return respond(request, Indexes(infos))


async def list_all_indexes(request: Request, query: ListingQuery) -> web.StreamResponse:
    """List the secondary indexes of all streams on this node."""
    patterns = query.checked_streams()
    await wait_for_consistency(request, query)

    async def visible_indexes() -> AsyncIterator[dict[str, list[IndexInfo]]]:
        async for step in request.context.live_replica().indexes.all(patterns):
            yield {name: step[name] for name in step if request.caller.may("read", stream=name)}

    async def build(encoder: ListingEncoder) -> ListingBody:
        if query.limit is None:
            return encoder.fields(streams=await encoder.map(visible_indexes()))
        top = TopRows[tuple[str, IndexInfo]](query.limit, query.contains)
        async for step in visible_indexes():
            for stream, indexes in step.items():
                for info in indexes:
                    top.add((stream, info), f"{stream} {info.name}")
        streams: dict[str, list[IndexInfo]] = {}
        for stream, info in top.rows():
            streams.setdefault(stream, []).append(info)
        return encoder.fields(streams=streams, total=top.total)

    return await respond_with_listing(request, build, query.selection, is_narrow=bool(patterns))


def _stream_and_index(request: Request) -> tuple[str, str]:
    return request.match_info["stream"], request.match_info["index"]
