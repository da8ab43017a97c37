"""Topics in a transaction's response, and in a `cute tail` that outlasts their growth."""

from __future__ import annotations

import asyncio
import json
import signal

import pytest

from support.command import start_cute
from support.waiting import DEADLINE_S

pytestmark = pytest.mark.slow


async def test_forwarded_transaction_names_the_topic(cluster) -> None:
    leader, follower, _ = cluster
    await leader.call("PUT", "/v1/streams/orders", status=201, json={"partitions": 3})

    async def headers(accept: str, *streams: str) -> tuple[str | None, str | None]:
        body = {"appends": [{"stream": name, "records": [{"value": "v"}]} for name in streams]}
        url = follower.url("/v1/tx")
        async with follower.http.post(url, json=body, headers={"Accept": accept}) as response:
            assert response.status == 200
            return response.headers.get("Cute-Topic"), response.headers.get("Cute-Partitions")

    assert await headers("application/json", "orders@1") == (None, None)
    assert await headers("application/json", "orders@1", "orders") == ("orders=3", "3")
    assert await headers("application/msgpack", "orders") == ("orders=3", None)


async def test_tail_follows_added_partitions_from_their_start(node, log) -> None:
    await log.produce("orders", "first", create=True)
    words = "tail", "orders", "--from", "-1h", "--json", "--server", node.config.http_url
    tail = await start_cute(*words)
    try:
        async with asyncio.timeout(2 * DEADLINE_S):
            assert json.loads(await tail.stdout.readline())["value"] == "first"
            for number in (1, 2):
                await node.replica.writes.add_partitions("orders", number + 1, timeout_s=DEADLINE_S)
                await log.produce(f"orders@{number}", "added", timestamp="2020-01-01T00:00:00Z")
                assert json.loads(await tail.stdout.readline())["stream"] == f"orders@{number}"
    finally:
        tail.send_signal(signal.SIGINT)
        rest, notes = await tail.communicate()
    assert (tail.returncode, rest) == (0, b"")
    assert b"orders now has 3 partitions" in notes
