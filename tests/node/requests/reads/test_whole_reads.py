"""A read returns as many records as requested, unless its range ends first."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from typing import Any

import pytest

from cute_logger.client import AsyncClient, OffsetTrimmed, Record, Unavailable, UnknownStream

LARGE = b"x" * 900_000


@pytest.fixture
async def log(node) -> AsyncIterator[AsyncClient]:
    async with AsyncClient(node.config.http_url) as log:
        await log.create_stream("orders")
        yield log


def offsets(records: list[Record]) -> list[int | None]:
    return [record.offset for record in records]


@pytest.mark.parametrize("order", ["asc", "desc"])
async def test_multi_page_range_is_returned_in_full(log: AsyncClient, order: str) -> None:
    """One in four records has the key, and a page has room for one record."""
    for number in range(8):
        await log.produce("orders", LARGE, key=b"k%d" % (number % 4), timestamp=1000 + number)
    expected = {
        (): range(8),
        (("limit", 5),): range(5) if order == "asc" else range(3, 8),
        (("key", "k1"),): (1, 5),
        (("timestamp", 1003),): range(3, 8),
        (("timestamp", 1003), ("key", "k1")): (5,),
        (("timestamp", 2000),): (),
        (("until", 6),): range(6) if order == "asc" else (6, 7),
    }
    for options, wanted in expected.items():
        read = offsets(await log.read("orders", order=order, **dict(options)))
        assert read == sorted(wanted, reverse=order == "desc"), options
    assert len(await log.read("orders", order=order, max_bytes=1_000_000)) == 1


async def test_explicit_limit_may_exceed_a_page(log: AsyncClient) -> None:
    for _ in range(3):
        await log.produce("orders", [b""] * 5_000)
    assert offsets(await log.read("orders", 3, limit=12_000)) == [*range(3, 12_003)]
    assert offsets(await log.read("orders", -7, limit=12_000)) == [*range(14_993, 15_000)]


@pytest.mark.parametrize("order", ["asc", "desc"])
async def test_read_without_a_limit_returns_the_whole_range(log: AsyncClient, order: str) -> None:
    await log.produce("orders", [b""] * 5_001)
    for options in {}, {"limit": None}:
        assert len(await log.read("orders", order=order, **options)) == 5_001


async def test_appends_do_not_prolong_a_read_without_a_limit(
    log: AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    await log.produce("orders", [b""] * 5_001)
    between_pages(monkeypatch, log, lambda: log.produce("orders", "later"))
    assert len(await log.read("orders")) == 5_001


async def test_a_read_without_a_limit_has_64_mib_at_most(
    log: AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("cute_logger.client.api.page_collector.BYTES_MAX", 2_000_000)
    for _ in range(5):
        await log.produce("orders", LARGE)
    with pytest.raises(ValueError, match="use read_iter"):
        await log.read("orders")
    assert len(await log.read("orders", 3)) == 2
    assert len(await log.read("orders", limit=500)) == 5


async def test_long_poll_finds_a_first_match_after_many_other_records(
    node, log: AsyncClient
) -> None:
    for _ in range(3):
        await log.produce("orders", LARGE)
    reading = log.read("orders", key="late", wait_ms=60_000)

    async def produce() -> None:
        await node.until(lambda: len(node.context.polls) == 1)
        await log.produce("orders", "here", key="late")

    (record,), _ = await asyncio.gather(reading, produce())
    assert record.offset == 3
    assert await log.read("orders", key="never", wait_ms=1) == []


def between_pages(monkeypatch: pytest.MonkeyPatch, log: AsyncClient, change: Any) -> None:
    """Run `change` once, after the first page has arrived."""
    ask = log._page

    async def page(*args: Any, **options: Any) -> Any:
        found = await ask(*args, **options)
        monkeypatch.undo()
        await change()
        return found

    monkeypatch.setattr(log, "_page", page)


async def test_a_stream_changes_while_it_is_read(
    log: AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def make_again() -> None:
        await log.delete_stream("orders")
        await log.create_stream("orders")

    for _ in range(8):
        await log.produce("orders", LARGE)
    between_pages(monkeypatch, log, lambda: log.trim("orders", 2))
    assert offsets(await log.read("orders", limit=3)) == [2, 3, 4]
    between_pages(monkeypatch, log, lambda: log.trim("orders", 4))
    with pytest.raises(OffsetTrimmed):
        await log.read("orders", 2)
    between_pages(monkeypatch, log, lambda: log.trim("orders", 6))
    assert offsets(await log.read("orders", 6, order="desc")) == [5]
    between_pages(monkeypatch, log, lambda: log.trim("orders", 8))
    down = log.read_iter("orders", order="desc", page_records=1)
    assert [record.offset async for record in down] == [7]
    for _ in range(2):
        await log.produce("orders", LARGE)
    between_pages(monkeypatch, log, make_again)
    with pytest.raises(UnknownStream):
        await log.read("orders")


async def test_read_timeout_reports_its_progress(
    log: AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    for _ in range(2):
        await log.produce("orders", LARGE)
    clock = iter(range(0, 1000, 20))
    monkeypatch.setattr("cute_logger.client.api.reads.monotonic", lambda: next(clock))
    with pytest.raises(Unavailable, match="after 30 s with 1 records found up to offset 1"):
        await log.read("orders")
