"""A client's first append takes HTTP, and later ones are frames, with the same results."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import aclosing
from typing import Any

import pytest

from cute_logger.client import (
    AsyncClient,
    Client,
    ConditionFailed,
    RecordTooLarge,
    Unchanged,
    UnknownStream,
)
from cute_logger.client.transport.connections import FIRST_BYTES_MAX
from cute_logger.common.frames import PREAMBLE
from support.tcp_proxy import Chunks, TcpProxy, read_chunks
from support.waiting import DEADLINE_S, until

pytestmark = pytest.mark.slow


class Relay(TcpProxy):
    """The only way to a node. It records appends, and can hold back those over HTTP."""

    def __init__(self) -> None:
        super().__init__()
        self.http_appends: list[bytes] = []
        self.framed = bytearray()
        """All bytes that were sent on framed connections."""
        self.responses = bytearray()
        self.passes = asyncio.Event()
        self.passes.set()

    def intercept(
        self, client: asyncio.StreamReader, server: asyncio.StreamReader
    ) -> tuple[Chunks, Chunks]:
        return self._requests(client), self._responses(server)

    async def _requests(self, client: asyncio.StreamReader) -> Chunks:
        is_framed = False
        async for data in read_chunks(client):
            is_framed |= data.startswith(PREAMBLE)
            if is_framed:
                self.framed += data
            elif data.startswith(b"POST /v1/streams/"):
                self.http_appends.append(data)
                await self.passes.wait()
            yield data

    async def _responses(self, server: asyncio.StreamReader) -> Chunks:
        async for data in read_chunks(server):
            self.responses += data
            yield data


@pytest.fixture
async def relay(start_node: Any) -> AsyncIterator[Relay]:
    async with Relay() as relay:
        node = await start_node(http_advertise=relay.url)
        relay.node = node.config.http
        await node.create("s")
        yield relay


@pytest.fixture
async def log(relay: Relay) -> AsyncIterator[AsyncClient]:
    async with AsyncClient(relay.url, timeout=DEADLINE_S) as log:
        yield log


async def stored_values(log: AsyncClient) -> list[bytes]:
    return [record.value for record in await log.read("s")]


async def test_only_a_small_first_append_takes_http(relay: Relay, log: AsyncClient) -> None:
    await log.produce("s", "first")
    assert not relay.framed
    await log.produce("s", "second")
    assert b"second" in relay.framed
    async with AsyncClient(relay.url) as other:
        await other.produce("s", bytes(FIRST_BYTES_MAX))
        await other.produce("s", "small")
    assert len(relay.http_appends) == 1


async def test_first_append_of_a_blocking_client_takes_http(relay: Relay) -> None:
    def append_twice() -> None:
        with Client(relay.url) as log:
            log.produce("s", "first")
            assert not relay.framed
            assert log.produce("s", "second").first_offset == 1

    await asyncio.to_thread(append_twice)
    assert b"second" in relay.framed


async def test_first_append_uses_an_open_framed_connection(relay: Relay, log: AsyncClient) -> None:
    await log.produce("s", "question")
    async with AsyncClient(relay.url) as other, aclosing(other.tail("s")) as records:
        await anext(records)
        await other.produce("s", "reply")
    assert b"reply" in relay.framed


async def test_chain_of_conditional_appends_keeps_its_order(log: AsyncClient, relay: Relay) -> None:
    chain = [log.produce("s", b"%d" % n, if_offset=n, idempotency_key=f"k{n}") for n in range(3)]
    await asyncio.gather(*chain)
    assert not relay.http_appends, "the frames could have overtaken it"
    assert await stored_values(log) == [b"0", b"1", b"2"]


async def test_frames_that_overtake_the_first_batch_are_appended_after_it(
    relay: Relay, log: AsyncClient
) -> None:
    values = [b"%d" % number for number in range(30)]
    relay.passes.clear()
    async with log.producer("s", batch_records=1, in_flight=4) as producer:
        futures = [await producer.send(value) for value in values]
        await until(lambda: relay.responses.count(b"\xb5out_of_order_sequence") >= 3)
        relay.responses.clear()
        relay.passes.set()
        assert [await future for future in futures] == list(range(30))
    assert await stored_values(log) == values
    assert b"out_of_order_sequence" not in relay.responses, "later batches were refused too"


async def test_late_first_append_is_a_duplicate_of_its_framed_retry(
    relay: Relay, log: AsyncClient
) -> None:
    relay.passes.clear()
    first = asyncio.create_task(log.produce("s", "first"))
    await until(lambda: relay.http_appends)
    relay.cut()
    await first
    assert b"first" in relay.framed
    await log.produce("s", "second")
    reader, writer = await asyncio.open_connection(*relay.node)
    writer.write(relay.http_appends[0])
    assert await reader.readline() == b"HTTP/1.1 200 OK\r\n"
    writer.close()
    assert await stored_values(log) == [b"first", b"second"]


async def test_first_append_with_a_key_is_a_frame(relay: Relay, log: AsyncClient) -> None:
    appends = [log.produce("s", "once", idempotency_key="k") for _ in range(2)]
    receipts = await asyncio.gather(*appends)
    assert not relay.http_appends, "a node that wakes could forward it into a recreated stream"
    assert sorted(receipt.duplicate for receipt in receipts) == [False, True]
    assert await stored_values(log) == [b"once"]


async def test_refusals_are_the_same_over_both_protocols(relay: Relay, log: AsyncClient) -> None:
    await log.create_stream("tiny", {"max.message.bytes": 1024})
    await log.create_index("s", "by-key", on="key")
    await log.produce("s", "original", key="a")
    for error, stream, options in (
        (UnknownStream, "missing", {}),
        (RecordTooLarge, "tiny", {}),
        (RecordTooLarge, "tiny", {"compression": "zstd"}),
        (ConditionFailed, "s", {"if_offset": 0}),
        (ConditionFailed, "s", {"only_if": Unchanged("a", -1)}),
    ):
        relay.http_appends.clear()
        async with AsyncClient(relay.url) as new:
            with pytest.raises(error) as over_http:
                await new.produce(stream, bytes(2000), **options)
            with pytest.raises(error) as as_frame:
                await new.produce(stream, bytes(2000), **options)
        assert len(relay.http_appends) == 1
        assert over_http.value.detail == as_frame.value.detail
        assert over_http.value.facts == as_frame.value.facts
