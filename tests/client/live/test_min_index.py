"""Every reading call takes a Raft index, and a wrong index fails only that call."""

from __future__ import annotations

import asyncio
import inspect
from contextlib import aclosing
from typing import Any

import pytest

from cute_logger import AsyncClient, Client, ClusterUnreachable, SessionLost
from cute_logger.client.transport.routing.selection import candidates

pytestmark = pytest.mark.slow

FORGED = 10**9
STREAM = ("orders",)
CALLS: list[tuple[str, str, tuple[Any, ...], dict[str, Any]]] = [
    *(
        (name, "after", STREAM, {})
        for name in ("read", "read_page", "read_pages", "read_iter", "count", "tail", "tail_pages")
    ),
    *((name, "after", STREAM, {}) for name in ("stream", "indexes", "dead_letters")),
    *((name, "after", (), {}) for name in ("streams", "groups", "tokens")),
    *((name, "session_token", STREAM, {}) for name in ("read_log", "read_log_page", "tail_log")),
    ("read_iter", "after", ("orders", -1), {"order": "desc"}),
    ("read_iter", "after", ("orders", 0, "2100-01-01T00:00Z"), {}),
    ("count", "after", ("none-*",), {}),
    ("tail", "after", STREAM, {"key": "k"}),
    ("tail", "after", ("orders", "-1h"), {}),
    ("get", "after", ("orders", "k"), {}),
    ("offset_at", "after", ("orders", "-1h"), {}),
    ("partition", "after", ("orders", "k"), {}),
    ("index", "after", ("orders", "keys"), {}),
    ("search", "after", ("orders", "keys"), {"eq": "k"}),
    ("query", "session_token", ("orders", {"keys": "k"}), {}),
    ("group", "after", ("billing",), {}),
    ("jobs", "after", ("orders", "billing"), {}),
    ("committed_offset", "after", ("billing", "orders"), {}),
    ("consume", "after", STREAM, {"group": "one"}),
    ("consume_log", "after", STREAM, {"group": "all"}),
]


async def first_result(log: AsyncClient, call: tuple[Any, ...], index: object) -> object:
    name, parameter, arguments, options = call
    result = getattr(log, name)(*arguments, **options, **{parameter: index})
    if inspect.isawaitable(result):
        return await result
    async with result if name.startswith("consume") else aclosing(result):
        return await anext(aiter(result))


@pytest.mark.parametrize("read_from", [None, "followers"])
async def test_every_reading_call_waits_for_the_index(node, read_from, caplog) -> None:
    url = node.config.http_url
    async with AsyncClient(url) as writer, AsyncClient(url, read_from=read_from) as log:
        await writer.create_stream("orders")
        await writer.create_index("orders", "keys", "key")
        await writer.commit_offset("billing", "orders", 0)
        await log.read("orders")
        receipt = await writer.produce("orders", "a pear", key="k")
        forged = [first_result(log, call, FORGED) for call in CALLS]
        errors = await asyncio.gather(*forged, return_exceptions=True)
        assert 0 < log.session_token < FORGED
        for call, error in zip(CALLS, errors, strict=True):
            assert isinstance(error, SessionLost), call
            assert await first_result(log, call, receipt.index) is not None
            with pytest.raises(ValueError, match="expected 0 or more"):
                await first_result(log, call, -1)
            with pytest.raises(TypeError, match="expected an int"):
                await first_result(log, call, "7")
    assert "session lost" not in caplog.text


async def test_timeout_on_a_forged_index_sets_no_node_aside(cluster) -> None:
    urls = [node.config.http_url for node in cluster]
    async with AsyncClient(urls) as log:
        await log.produce("orders", "a pear", create=True)
        with pytest.raises(ClusterUnreachable):
            await log.read("orders", after=FORGED, timeout=0.1)
        assert sorted(candidates(log._caller._endpoints)) == sorted(urls)


async def test_lost_session_restarts_although_an_older_index_is_given(node) -> None:
    async with AsyncClient(node.config.http_url, read_from="followers") as log:
        receipt = await log.produce("orders", "a pear", create=True)
        log._caller.session.advance(FORGED)  # as after a restore
        assert len(await log.read("orders", after=receipt.index)) == 1
        assert log.session_token < FORGED


@pytest.mark.parametrize("client", [Client, AsyncClient])
@pytest.mark.parametrize("value", ["follower", "", True, ["leader"]])
def test_invalid_read_from_is_refused(client, value) -> None:
    with pytest.raises(ValueError, match="read_from: expected one of followers, leader"):
        client("127.0.0.1:1", read_from=value)
