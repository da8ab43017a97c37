"""A small read uses the time slice of its request; one that only asks for few records does not."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any

import pytest

from cute_logger.client import AsyncClient
from cute_logger.node.http.handlers import reads

pytestmark = [pytest.mark.real, pytest.mark.slow]

READERS = 40
LARGE = b"x" * 20_000


async def large_records(log: AsyncClient) -> None:
    for _ in range(10):
        await log.produce("heavy", LARGE)


async def large_among_tiny_records(log: AsyncClient) -> None:
    """The stream's average record is small."""
    await large_records(log)
    await log.produce("heavy", [b""] * 5_000)


async def large_after_a_tiny_record(log: AsyncClient) -> None:
    await log.produce("heavy", b"")
    await large_records(log)


async def compressed_records(log: AsyncClient) -> None:
    await log.produce("heavy", [LARGE] * 10, compression="zstd")


async def tiny_records_of_a_large_batch(log: AsyncClient) -> None:
    await log.produce("heavy", [b"x"] * 5_000)


@pytest.mark.parametrize(
    "fill",
    [
        large_records,
        large_among_tiny_records,
        large_after_a_tiny_record,
        compressed_records,
        tiny_records_of_a_large_batch,
    ],
)
async def test_small_read_overtakes_reads_of_ten_costly_records(
    node: Any, fill: Callable[[AsyncClient], Awaitable[None]], monkeypatch: pytest.MonkeyPatch
) -> None:
    async with AsyncClient(node.config.http_url) as log:
        await log.create_stream("heavy")
        await fill(log)
        for _ in range(30):
            await log.produce("light", b"x", create=True)
    begun, read_page = [], reads.read_page

    def noting(context: Any, info: Any, *arguments: Any, **options: Any) -> Any:
        begun.append(info.name)
        return read_page(context, info, *arguments, **options)

    monkeypatch.setattr(reads, "read_page", noting)
    streams = ["heavy"] * READERS + ["light"]
    ends = [await asyncio.open_connection(*node.config.http) for _ in streams]
    await node.until(lambda: len(node.context.connections.idle) >= len(ends))
    for number, (stream, (_, writer)) in enumerate(zip(streams, ends, strict=True)):
        query = f"offset=0&limit=10&max_bytes={10**6 + number}"  # no two share a page
        head = f"GET /v1/streams/{stream}/records?{query} HTTP/1.1\r\nHost: x\r\nConnection: close"
        writer.write(f"{head}\r\n\r\n".encode())
    for reader, writer in ends:
        assert (await reader.read()).count(b'"offset"') == 10
        writer.close()
    assert begun.index("light") < READERS // 4, begun
