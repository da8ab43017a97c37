"""The client against a real node, when a connection breaks after the request was applied."""

from __future__ import annotations

from cute_logger.client import AsyncClient
from support.lossy_proxy import LossyProxy


async def test_deletion_succeeds_despite_a_lost_response(node) -> None:
    await node.create("orders")
    async with (
        LossyProxy(node.config.http, b"DELETE /v1/streams", lose=1) as proxy,
        AsyncClient([proxy.url]) as log,
    ):
        await log.streams()  # so that it deletes over a connection that was used before
        await log.delete_stream("orders")
        assert await log.streams() == []
