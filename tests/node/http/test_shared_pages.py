"""Identical reads share a page, but not their rights, quotas, consistency or time limits."""

from __future__ import annotations

import asyncio
import json
from unittest.mock import AsyncMock

import msgpack
import pytest

from cute_logger.client import AsyncClient
from cute_logger.node.http.handlers import reads
from cute_logger.node.http.shared_pages import SharedPages
from cute_logger.replication.api.status import Status

pytestmark = pytest.mark.slow

ROOT = "the-root-token"
PATH = "/v1/streams/s/records"
POLL = f"{PATH}?offset=0&wait_ms=60000"


@pytest.fixture
def read_page(monkeypatch: pytest.MonkeyPatch) -> AsyncMock:
    monkeypatch.setattr(reads, "read_page", spy := AsyncMock(wraps=reads.read_page))
    return spy


@pytest.fixture
def lasting_pages(monkeypatch: pytest.MonkeyPatch):
    """Keep shared pages, as if all requests were in one iteration of the event loop."""
    clear, due = SharedPages._clear, []
    monkeypatch.setattr(SharedPages, "_clear", lambda self: due.append(self))
    yield
    for pages in due:
        clear(pages)


async def test_polls_share_one_read_for_each_format_and_limit(node, read_page) -> None:
    async def poll(number: int) -> None:
        form, decode = [("json", json.loads), ("msgpack", msgpack.unpackb)][number % 2]
        limit, closes = 1 + number % 3, number % 5 == 0
        headers = {"Accept": f"application/{form}", "Cute-Request-Id": f"poll-{number}"}
        headers |= {"Connection": "close"} if closes else {}
        async with node.http.get(node.url(f"{POLL}&limit={limit}"), headers=headers) as response:
            page = decode(await response.read())
        assert [each["offset"] for each in page["records"]] == [*range(limit)]
        assert response.content_type == headers["Accept"]
        assert int(response.headers["Cute-Index"]) == page["index"]
        for name in "Cute-Request-Id", "Connection":
            assert response.headers.get(name) == headers.get(name)

    await node.create("s")
    first = asyncio.create_task(poll(0))
    await node.until(lambda: len(node.context.polls) == 1)
    polls = asyncio.gather(*map(poll, range(60)))
    await node.until(lambda: len(node.context.polls) == 61)
    first.cancel()
    assert (await node.read("s", offset=0, wait_ms=5))["why"] == "end_of_log"
    await node.until(lambda: len(node.context.polls) == 60)
    read_page.reset_mock()
    await node.append("s", "a", "b", "c")
    await polls
    assert read_page.call_count == 6


@pytest.mark.parametrize("cluster", [{"root_token": ROOT}], indirect=True)
async def test_shared_page_respects_each_reader_at_a_follower(
    cluster, read_page, lasting_pages, monkeypatch
) -> None:
    def bearer(token: str) -> dict:
        return {"headers": {"Authorization": f"Bearer {token}"}}

    async def newest(path: str, token: str = ROOT) -> str:
        return (await node.call("GET", path, status=200, **bearer(token)))["records"][0]["value"]

    leader, node, _ = cluster
    path, large = f"{PATH}?offset=-1&consistency=linearizable", "x" * 50_000
    async with AsyncClient(leader.config.http_url, token=ROOT) as log:
        await log.create_stream("s")
        other = await log.create_token("other", "read", streams=["t"], groups=["*"])
        limited = await log.create_token(
            "limited", "read", streams=["s"], groups=["*"], bytes_per_s=100
        )
        for value in "first", large:
            await log.produce("s", value)
            assert [await newest(path) for _ in range(10)] == [value] * 10
    assert read_page.call_count < 10
    assert node.context.responses.taken > len(large)
    await node.refused("GET", path, "forbidden", **bearer(other))
    assert await newest(path, limited) == large
    await node.refused("GET", path, "throttled", **bearer(limited))
    bounded = f"{PATH}?offset=-1&consistency=bounded&max_lag_ms=60000"
    assert await newest(bounded) == large
    monkeypatch.setattr(Status, "lag_ms", 60_001)
    await node.refused("GET", bounded, "too_stale", **bearer(ROOT))


async def test_page_is_kept_only_once_its_position_is_read_again(node, lasting_pages) -> None:
    await node.create("s")
    await node.append("s", "a", "b", "c")
    for offset in range(3):
        await node.read("s", offset=offset)
    assert node.context.responses.taken == 0
    await node.read("s", offset=1)
    assert node.context.responses.taken > 0


async def test_leader_knows_which_follower_has_subscribers(cluster) -> None:
    def subscribed() -> list[str]:
        progress = leader.replica._engine.core._leadership.tracker.progress
        return [peer.id for peer, each in progress.items() if each.has_subscribers]

    leader, node, _ = cluster
    await leader.create("s")
    for path in POLL, "/v1/log?streams=s&wait_ms=60000":
        poll = asyncio.create_task(node.call("GET", path, status=200))
        await node.until(lambda: subscribed() == [node.config.id])
        poll.cancel()
        await node.until(lambda: not subscribed())
