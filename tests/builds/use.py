"""A program written for 0.1.0, run with an earlier client: `use.py URL STREAM`."""

from __future__ import annotations

import asyncio
import sys
from importlib.metadata import version
from typing import Any

from cute_logger.client import (
    AsyncClient,
    Client,
    NoMatch,
    Record,
    TxAppend,
    TxCommit,
    Unchanged,
)


async def write(client: AsyncClient, stream: str) -> None:
    await client.create_stream(stream, {"compression.type": "zstd", "retention.ms": "7d"})
    await client.create_index(stream, "by-user", "header:user")
    await client.create_index(stream, "by-id", "value:/id")
    for number in range(9):
        record = Record(b'{"id": %d}' % number, b"k%d" % (number % 3), {"user": f"u{number % 3}"})
        await client.produce(stream, record)
    for is_repeated in (False, True):
        receipt = await client.produce(stream, "once", idempotency_key="key")
        assert (receipt.first_offset, receipt.duplicate) == (9, is_repeated)
    async with client.producer(stream, compression="lz4") as producer:
        sent = await producer.send("ten")
        assert await (await producer.send_many([b"eleven", b"twelve"])) == [11, 12]
        assert await sent == 10
    await client.produce(stream, "13", only_if=Unchanged("k1", since=7))
    await client.produce(stream, "14", only_if=NoMatch("by-user", "u1", after=7))


async def read(client: AsyncClient, stream: str) -> None:
    assert [each.offset for each in await client.read(stream, offset=2, limit=3)] == [2, 3, 4]
    assert [each.offset async for each in client.read_iter(stream, 0)] == list(range(15))
    # From 0.3.0 on "5" is a string. Both earlier releases call themselves 0.1.0.
    five = "5" if version("cute-logger-cluster") == "0.1.0" else 5
    for index, term, offsets in (("by-user", "u1", [1, 4, 7]), ("by-id", five, [5])):
        pages = client.search_pages(stream, index, eq=term)
        assert [each.offset async for page in pages for each in page.records] == offsets
    assert (await client.get(stream, "k1")).offset == 7
    tail: Any = client.tail(stream, 12)
    assert [(await anext(tail)).value for _ in range(3)] == [b"twelve", b"13", b"14"]
    await tail.aclose()


async def consume(client: AsyncClient, stream: str) -> None:
    lease = await client.lease("billing", stream, member="till")
    await client.commit_offset("billing", stream, 3, lease=lease)
    commit = TxCommit("billing", stream, 4, lease)
    await client.transact([TxAppend(stream, [b"invoice"])], [commit])
    places = {each.stream: each.offset for each in (await client.group("billing")).streams}
    assert places[stream] == 4
    await client.alter_stream(stream, {"retention.bytes": 1 << 30})
    assert await client.trim(stream, 2) == 2


async def main(url: str, stream: str) -> None:
    async with AsyncClient([url]) as client:
        await write(client, stream)
        await read(client, stream)
        await consume(client, stream)
        assert (await client.cluster()).leader == "n1"


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
    with Client([sys.argv[1]]) as client:
        assert client.read(sys.argv[2], offset=15)[0].value == b"invoice"
