"""An append with `create=1`, which creates its stream if that is missing."""

from __future__ import annotations

import asyncio
from contextlib import suppress

from aiohttp import web

from ...replication.errors import StreamExists, UnknownStream
from ...replication.model.types import Append, Receipt
from ..stream_settings import complete_stream_config
from .audited import audited
from .request import Request


async def append_creating(request: Request, batch: Append, timeout_s: float) -> Receipt:
    """Append; if the stream is missing, create it and append again, all within `timeout_s`."""
    writes, clock = request.context.live_replica().writes, asyncio.get_running_loop().time
    deadline = clock() + timeout_s

    async def create() -> web.Response:
        is_new = False
        with suppress(StreamExists):  # created concurrently, with other settings
            config = complete_stream_config({})
            _, is_new = await writes.create_stream(batch.stream, config, timeout_s=timeout_s)
        return web.Response(status=201 if is_new else 200)

    with suppress(UnknownStream):
        return await writes.append(batch, timeout_s=timeout_s)
    named = {} if "stream" in request.names else {"stream": batch.stream}
    await audited(request, {"create": 1, **named}, create, (201,), noted_first=False)
    return await writes.append(batch, timeout_s=max(deadline - clock(), 0.001))
