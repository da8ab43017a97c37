"""The records that a stream has lost, for clients that keep each key's newest record."""

from __future__ import annotations

from aiohttp import web

from ...requests.queries import StreamQuery
from ...requests.reads.freshness import find_stream
from ..request import Request, wait_for_consistency
from ..responses import respond


async def get_trims(request: Request, query: StreamQuery) -> web.Response:
    """Get how far retention and trims have removed records from each partition.

    A key's last retained record may be outdated if it lies outside the key's partition, and that
    partition's `through` is not below the record's Raft index.
    """
    name, context = request.match_info["stream"], request.context
    await wait_for_consistency(request, query)
    await find_stream(context, name, query.stream_id)
    keys = context.live_replica().indexes.topic_keys
    return respond(request, await keys.trims(name, is_bare=request.target.reaches_topic))
