"""Every kind of key look-up finds keys of any length and any bytes."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import aclosing
from threading import get_ident
from typing import Any
from urllib.parse import quote_from_bytes

import pytest

from cute_logger.client import (
    AsyncClient,
    ConditionFailed,
    NoMatch,
    TxAppend,
    Unchanged,
    UnknownKey,
)
from cute_logger.node.http import request

RECORDS = "/v1/streams/orders/records"
KEYS = {"long": b"k" * 9_000, "longer": b"k" * 900_000, "binary": b"\xff\x00", "percent": b"%FF"}


@pytest.fixture
async def log(node: Any) -> AsyncIterator[AsyncClient]:
    async with AsyncClient(node.config.http_url) as log:
        await log.create_stream("orders")
        await log.create_index("orders", "by-key", "key")
        yield log


async def check_reads(log: AsyncClient, key: bytes) -> None:
    for value, each in (("a", key), ("b", key[:-1]), ("c", key), ("d", key + b"k")):
        await log.produce("orders", value, key=each)
    for order, expected in (("asc", [0, 2]), ("desc", [2, 0])):
        found = await log.read("orders", key=key, order=order)
        assert [record.offset for record in found] == expected
        (first,) = await log.read("orders", key=key, order=order, limit=1)
        assert first.offset == expected[0]
    assert (await log.get("orders", key)).offset == 2
    assert (await log.get("orders", key, as_of=1)).offset == 0
    assert (await log.get("orders", key, as_of=99)).offset == 2
    async with aclosing(log.tail("orders", 1, key=key)) as tail:
        assert (await anext(tail)).offset == 2


@pytest.mark.parametrize("key", KEYS.values(), ids=KEYS)
async def test_arbitrary_key_is_found(node: Any, log: AsyncClient, key: bytes) -> None:
    await check_reads(log, key)
    found = [record.offset async for record in log.search("orders", "by-key", eq=key)]
    assert found == [0, 2]
    parameters = f"key={quote_from_bytes(key)}&order=desc&max_bytes={8 << 20}"
    page = await node.call("QUERY", RECORDS, status=200, data=parameters)
    assert [record["offset"] for record in page["records"]] == [2, 0]
    await log.produce("orders", None, key=key)
    with pytest.raises(UnknownKey):
        await log.get("orders", key)


@pytest.mark.parametrize("key", KEYS.values(), ids=KEYS)
async def test_condition_accepts_an_arbitrary_key(log: AsyncClient, key: bytes) -> None:
    never = Unchanged(key, -1)
    first = await log.produce("orders", ["a", "b"], only_if=never, compression="zstd")
    assert first.count == 2
    once = {"key": key, "only_if": never, "idempotency_key": "once"}
    assert not (await log.produce("orders", "c", **once)).duplicate
    assert (await log.produce("orders", "c", **once)).duplicate
    with pytest.raises(ConditionFailed):
        await log.produce("orders", "d", only_if=never)
    with pytest.raises(ConditionFailed):
        await log.transact([TxAppend("orders", "d", only_if=never)])
    if key.isascii():
        with pytest.raises(ConditionFailed):
            await log.produce("orders", "d", only_if=NoMatch("by-key", key.decode(), -1))


async def test_long_query_is_parsed_on_a_thread(
    node: Any, log: AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Parsing a fully escaped megabyte takes longer than a node may be unresponsive."""
    threads, split = [], request._parse_query

    def parse(raw: str) -> Any:
        threads.append(get_ident())
        return split(raw)

    monkeypatch.setattr(request, "_parse_query", parse)
    request._cached_query.cache_clear()
    for length in (3, 90_000):
        await node.call("QUERY", RECORDS, status=200, data=f"key={'%ff' * length}")
    assert threads[0] == get_ident() != threads[1]
    problem = await node.refused("QUERY", RECORDS, "invalid_request", data="a&" * 1_000)
    assert "parameters" in problem["detail"]


async def test_oversized_url_error_suggests_the_query_method(node: Any) -> None:
    problem = await node.refused("GET", f"{RECORDS}?key={'k' * 9000}", "invalid_request")
    assert "QUERY, which is a GET with its parameters in the body" in problem["detail"]
