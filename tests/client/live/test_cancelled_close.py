"""A cancellation that interrupts `close` leaves no connection open."""

from __future__ import annotations

import asyncio

import pytest

from cute_logger.client import AsyncClient
from support.waiting import DEADLINE_S

pytestmark = pytest.mark.slow


@pytest.mark.usefixtures("frames_at_once")
@pytest.mark.parametrize("iterations", [1, 2, 3])
async def test_cancelled_close_closes_all_connections(node, iterations: int) -> None:
    log = AsyncClient(node.config.http_url, timeout=DEADLINE_S)
    await log.create_stream("s")
    await log.produce("s", "a")
    pools = log._caller._connections
    connections = [*pools.framed._connections.values(), *pools._http._open]
    assert len({type(each) for each in connections}) == 2

    closing = asyncio.create_task(log.close())
    for _ in range(iterations):
        await asyncio.sleep(0)
    closing.cancel()
    await asyncio.wait([closing])
    assert closing.cancelled()
    assert all(each._transport.is_closing() for each in connections)
