"""The calls of producers and consumers, behind a proxy that leaves requests unanswered."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from cute_logger.client import AsyncClient, TxAppend
from cute_logger.client.transport import connections
from cute_logger.client.transport.silence import write_hedging
from cute_logger.common.frames import PREAMBLE
from support.tcp_proxy import Chunks, TcpProxy, read_chunks
from support.waiting import DEADLINE_S

pytestmark = pytest.mark.slow


class SilentProxy(TcpProxy):
    """An HTTP proxy that swallows the first write with each method and path."""

    def __init__(self) -> None:
        super().__init__()
        self.swallowed: set[bytes] = set()

    def intercept(
        self, client: asyncio.StreamReader, server: asyncio.StreamReader
    ) -> tuple[Chunks, Chunks]:
        return self._requests(client), read_chunks(server)

    async def _requests(self, client: asyncio.StreamReader) -> Chunks:
        async for data in read_chunks(client):
            route = data.partition(b" HTTP/")[0].partition(b"?")[0]
            if data.startswith(PREAMBLE):
                yield b"not HTTP\r\n\r\n"
            elif data.startswith(b"GET ") or route in self.swallowed:
                yield data
            else:
                self.swallowed.add(route)


async def test_no_call_waits_for_the_end_of_a_silent_attempt(
    start_node: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(connections, "ATTEMPT_S", 3600)
    for name in "HEDGE_S", "UNEXPLAINED_S", "CHECK_S":
        monkeypatch.setattr(write_hedging, name, 0.02)
    monkeypatch.setattr(write_hedging.HedgeBudget, "take", lambda *_: True)
    async with SilentProxy() as proxy:
        node = await start_node(http_advertise=proxy.url)
        proxy.node = node.config.http
        async with AsyncClient(proxy.url, timeout=DEADLINE_S) as log:
            async with log.producer("s", create=True) as producer:
                await producer.send("batch")
            assert not (await log.transact([TxAppend("s", ["transaction"])])).duplicate
            await log.create_stream("keyed")
            assert not (await log.produce("keyed", "a", idempotency_key="k")).duplicate
            lease = await log.lease("g", "s", ttl_ms=300_000)
            await log.commit_offset("g", "s", 2, lease=lease)
            await log.release_lease(lease)
            assert [record.value for record in await log.read("s")] == [b"batch", b"transaction"]
            assert await log.committed_offset("g", "s") == 2
    assert len(proxy.swallowed) == 9
