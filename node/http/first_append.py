"""An append with `create=1`, which creates its stream if that is missing."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from contextlib import suppress

from aiohttp import web

from ...replication.errors import StreamExists, UnknownStream
from ...replication.model.types import Append, Receipt
from ..stream_settings import complete_stream_config
from .audited import handle_with_audit
from .request import Request


async def append_or_create(request: Request, batch: Append, timeout_s: float) -> Receipt:
    """Append; if the stream is missing, create it and append again, all within `timeout_s`."""
    writes, clock = request.context.live_replica().writes, asyncio.get_running_loop().time
    deadline = clock() + timeout_s

    with suppress(UnknownStream):
        return await writes.append(batch, timeout_s=timeout_s)
    await create_missing(request, request.target.stored, {}, timeout_s)
    return await writes.append(batch, timeout_s=max(deadline - clock(), 0.001))


async def create_missing(
    request: Request, stream: str, given: Mapping[str, str], timeout_s: float
) -> web.Response:
    """Create a stream on the leader, and audit that; leave one that exists as it is."""
    writes, config = request.context.live_replica().writes, complete_stream_config(given)

    async def create() -> web.Response:
        is_new = False
        with suppress(StreamExists):  # created concurrently, with other settings
            _, is_new = await writes.create_stream(stream, config, timeout_s=timeout_s)
        return web.Response(status=201 if is_new else 200)

    named = {} if "stream" in request.match_info else {"stream": stream}
    response = await handle_with_audit(
        request, {"create": 1, **named}, create, (201,), noted_first=False
    )
    assert isinstance(response, web.Response)
    return response
