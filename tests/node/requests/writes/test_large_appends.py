"""Oversized appends are refused immediately in every protocol,
with an error that names the limit."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from typing import Any

import pytest

from cute_logger.client import (
    AsyncClient,
    BatchTooLarge,
    MixedOutcome,
    Record,
    RecordTooLarge,
    TxAppend,
)

pytestmark = pytest.mark.slow

MIB = 1 << 20


@pytest.fixture
async def log(node: Any) -> AsyncIterator[AsyncClient]:
    async with AsyncClient(node.config.http_url) as log:
        await log.create_stream("files")
        yield log
        assert [record.value async for record in log.read_iter("files")] in ([], [b"small"] * 2)


@pytest.mark.parametrize("compression", [None, "zstd", "lz4"])
@pytest.mark.parametrize("size", [2 * MIB, 5 * MIB, 10 * MIB, 40 * MIB])
async def test_oversized_record_is_refused(
    log: AsyncClient, size: int, compression: str | None
) -> None:
    records = ["small", bytes(size)]
    with pytest.raises(RecordTooLarge, match=rf"max.message.bytes .*\({MIB}\)") as refused:
        async with asyncio.timeout(60):  # the refusal must not wait for the client's timeout
            await log.produce("files", records, compression=compression, timeout=600)
    assert refused.value.limit == MIB


@pytest.mark.parametrize("size", [2 * MIB, 10 * MIB])
async def test_oversized_record_in_a_transaction_is_refused(log: AsyncClient, size: int) -> None:
    with pytest.raises(RecordTooLarge, match=rf"max.message.bytes .*\({MIB}\)"):
        await log.transact([TxAppend("files", "small"), TxAppend("files", Record(bytes(size)))])


async def test_producer_continues_after_an_oversized_record(log: AsyncClient) -> None:
    async with log.producer("files") as producer:
        large = await producer.send(bytes(10 * MIB))
        many = await producer.send_many(["small", bytes(10 * MIB), "small"])
        with pytest.raises(RecordTooLarge):
            await large
        with pytest.raises(MixedOutcome) as mixed:
            await many
    assert [type(outcome) for _, outcome in mixed.value.parts] == [range, RecordTooLarge, range]


async def test_oversized_batch_is_refused(log: AsyncClient) -> None:
    for count in (6, 12):
        with pytest.raises(BatchTooLarge, match="bytes"):
            await log.produce("files", [bytes(MIB - 100)] * count)
