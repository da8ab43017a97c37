"""The work for one position of a group does not grow with its other positions."""

from __future__ import annotations

import asyncio
from collections import Counter
from typing import Any

import pytest

from cute_logger.client import AsyncClient
from cute_logger.replication.api import groups
from support.kafka import kafka
from support.waiting import until

from .conftest import Node

pytestmark = pytest.mark.slow

PARTITIONS = 30


@pytest.fixture
async def described(node: Node, monkeypatch: pytest.MonkeyPatch) -> list[tuple[str, int]]:
    """The streams whose positions the node describes, each with the loop's iteration.

    The group `archive` has a position in each partition of `chat`.
    """
    await node.call("PUT", "/v1/streams/chat", status=201, json={"partitions": PARTITIONS})
    names = [f"chat@{number}" for number in range(PARTITIONS)]
    commits = [{"group": "archive", "stream": name, "offset": 0} for name in names]
    await node.call("POST", "/v1/tx", status=200, json={"commits": commits})
    found, describe, iteration = [], groups.describe, 0

    def count() -> None:
        nonlocal iteration
        iteration += 1

    def record(table: Any, group: str, stream: Any, *rest: Any) -> Any:
        found.append((stream.name, iteration))
        asyncio.get_running_loop().call_soon(count)
        return describe(table, group, stream, *rest)

    monkeypatch.setattr(groups, "describe", record)
    return found


async def test_consumer_and_standby_ask_for_their_own_position(
    node: Node, described: list[tuple[str, int]]
) -> None:
    async with AsyncClient(node.config.http_url) as log:
        async with log.consume("chat@1", group="archive"):
            before = len(described)
            standby = asyncio.create_task(log.consume("chat@1", group="archive").__aenter__())
            await until(lambda: len(described) > before)
        await (await standby).__aexit__(None, None, None)
    assert {stream for stream, _ in described} == {"chat@1"}


@pytest.mark.parametrize("path", ["/v1/groups/archive", "/v1/groups"])
async def test_large_group_is_described_in_steps(
    node: Node, described: list[tuple[str, int]], monkeypatch: pytest.MonkeyPatch, path: str
) -> None:
    monkeypatch.setattr(groups, "DESCRIBED_AT_A_TIME", 7)
    response = await node.call("GET", path, status=200)
    (group,) = response.get("groups", [response])
    names = [each["stream"] for each in group["streams"]]
    assert (len(names), names) == (PARTITIONS, sorted(names))
    assert max(Counter(iteration for _, iteration in described).values()) == 7


async def test_offset_fetch_describes_only_the_requested_partitions(
    node: Node, described: list[tuple[str, int]]
) -> None:
    async with kafka(node.config.http) as connection:
        topics = [{"name": "chat", "partitions": [3, -1, PARTITIONS]}]
        response = await connection.ask("OffsetFetch", 5, group="archive", topics=topics)
    assert [each["offset"] for each in response["topics"][0]["partitions"]] == [0, -1, -1]
    assert [stream for stream, _ in described] == ["chat@3"]
