"""A `cute tail` that outlasts the growth of its stream."""

from __future__ import annotations

import asyncio
import json
import signal

import pytest

from support.command import start_cute
from support.waiting import DEADLINE_S

pytestmark = [pytest.mark.real, pytest.mark.slow]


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
    assert (tail.returncode, rest, notes) == (0, b"", b"")
