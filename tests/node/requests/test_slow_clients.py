"""Requests and responses that outlast the node's time limits while their bytes keep moving."""

from __future__ import annotations

import asyncio
import socket

import pytest

from cute_logger.client import AsyncClient, InvalidRequest, TxAppend
from cute_logger.client.protocol import frames
from cute_logger.common.units import KiB, MiB
from cute_logger.node.http import bodies, responses
from cute_logger.node.requests import binary_connection, slot
from support.slow_proxy import SlowProxy
from support.waiting import DEADLINE_S

pytestmark = pytest.mark.slow

LIMIT_S = 1.5
VALUES = [bytes(950_000)] * 4
SIZE = 3_800_000


@pytest.fixture(autouse=True)
def short_limits(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(bodies, "BODY_TIMEOUT_S", LIMIT_S)
    monkeypatch.setattr(responses, "WRITE_TIMEOUT_S", LIMIT_S)
    monkeypatch.setattr(binary_connection, "WATCH_S", LIMIT_S)
    monkeypatch.setattr(slot, "FIRST_REQUEST_TIMEOUT_S", LIMIT_S)


async def test_slow_body_and_frame_are_awaited_but_not_a_trickle(start_node) -> None:
    async with SlowProxy(bytes_per_s=MiB) as link, AsyncClient(link.url, timeout=DEADLINE_S) as log:
        node = await start_node(http_advertise=link.url)
        link.node = node.config.http
        await node.create("s")
        await asyncio.gather(log.produce("s", VALUES), log.transact([TxAppend("s", VALUES)]))
        assert link.carried["up"] < 2.1 * SIZE
    async with SlowProxy(node.config.http, 20 * KiB) as link, AsyncClient(link.url) as log:
        with pytest.raises(InvalidRequest, match="did not arrive"):
            await log.transact([TxAppend("s", [bytes(200_000)])])


async def test_slow_readers_get_their_whole_page(node) -> None:
    loop = asyncio.get_running_loop()
    async with AsyncClient(str(node.url("")), timeout=DEADLINE_S) as log:
        await log.produce("s", VALUES, create=True)

    async def read(request: bytes) -> None:
        with socket.socket() as connection:
            connection.setblocking(False)
            # Small segments keep the kernel's buffers from taking the whole page.
            connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_MAXSEG, 1400)
            connection.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 32 * KiB)
            await loop.sock_connect(connection, node.config.http)
            await loop.sock_sendall(connection, request)
            missing = SIZE
            while missing > 0:
                data = await loop.sock_recv(connection, 64 * KiB)
                assert data, f"the node closed the connection {missing} bytes before the end"
                missing -= len(data)
                await asyncio.sleep(len(data) / (700 * KiB))

    get = b"GET /v1/streams/s/records HTTP/1.1\r\nHost: x\r\nAccept: %b\r\n\r\n"
    follow = frames.PREAMBLE + frames.follow_frame(1, frames.FollowHead("s", MiB, 0))
    await asyncio.gather(read(get % bodies.BATCHES.encode()), read(follow))
