"""`LateProxy` leaves no connection to the garbage collector, whose warning fails a later test."""

from __future__ import annotations

import asyncio
import gc
import socket
import warnings
from random import Random

import pytest
from yarl import URL

from cute_logger.testing.late_proxy import LateProxy


@pytest.mark.parametrize("iterations", range(7))
async def test_connection_that_arrives_at_the_end_is_closed(iterations: int) -> None:
    """asyncio takes several iterations of its loop to accept a connection and start its task."""
    with socket.socket() as client, warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        async with LateProxy([], Random(0)) as proxy:
            client.connect(("127.0.0.1", URL(proxy.url).port))
            for _ in range(iterations):
                await asyncio.sleep(0)
        for _ in range(5):
            await asyncio.sleep(0)
        gc.collect()
    assert [str(each.message) for each in caught] == []
