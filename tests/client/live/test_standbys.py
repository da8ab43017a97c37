"""A consumer that waits for the lease: its warning, its stop, and the holder's name."""

from __future__ import annotations

import asyncio
import os
import re
import time
from collections.abc import AsyncIterator
from typing import Any

import pytest

from cute_logger.client import AsyncClient, Consumer, LeaseLost
from cute_logger.client.consumer import held_lease
from cute_logger.replication import levels
from support.waiting import until

pytestmark = pytest.mark.slow


@pytest.fixture
async def log(node: Any, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[AsyncClient]:
    monkeypatch.setattr(held_lease, "STANDBY_WARNING_S", 0.1)
    async with AsyncClient([node.config.http_url]) as client:
        await client.produce("orders", "a pear", create=True)
        yield client


async def read_all(consumer: Consumer) -> list[object]:
    async with consumer:
        return [record async for record in consumer]


@pytest.mark.parametrize("is_reachable", [True, False])
async def test_stopped_standby_gives_up(
    log: AsyncClient,
    caplog: pytest.LogCaptureFixture,
    monkeypatch: pytest.MonkeyPatch,
    is_reachable: bool,
) -> None:
    monkeypatch.setattr(held_lease, "STOPPING_S", 0.1)
    await log.lease("billing", "orders", member="first", ttl_ms=300_000)
    if not is_reachable:
        monkeypatch.setattr(AsyncClient, "_fetch_position", lambda *_, **__: asyncio.Future())
    standby = log.consume("orders", group="billing")
    reading = asyncio.create_task(read_all(standby))
    await until(lambda: "is a standby" in caplog.text)
    standby.stop()
    with pytest.raises(LeaseLost, match="was stopped while first held the lease"):
        await reading
    assert caplog.text.count("group billing on stream orders is a standby: first holds") == 1


async def test_stopped_standby_that_gets_the_lease_in_time_ends_normally(
    log: AsyncClient, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(held_lease, "STOPPING_S", 120)
    standby = log.consume("orders", group="billing")
    async with log.consume("orders", group="billing"):
        standby.stop()
        reading = asyncio.create_task(read_all(standby))
        await until(lambda: "is a standby" in caplog.text)
    assert await reading == []


async def test_default_member_names_the_process_on_any_host(
    log: AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    hosts = {
        "web-1.example.org": "web-1.example.org",
        "Büro #2\n\udcff": "Büro__2__",
        "機" * 255: "機" * 100,
        "": "unknown",
    }
    for host, shown in hosts.items():
        monkeypatch.setattr(held_lease, "gethostname", lambda host=host: host)
        async with log.consume("orders", group="billing"):
            (position,) = (await log.group("billing")).streams
        assert re.fullmatch(rf"{shown}:{os.getpid()}:\w{{8}}#\w{{8}}", position.lease.member)


async def test_consumer_pauses_between_its_requests_while_a_worker_holds_a_job(
    log: AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    """This happens only while a cluster's feature level is too low to refuse the consumer."""
    monkeypatch.setattr(levels, "KEPT_JOBS", levels.NEWEST_LEVEL + 1)
    lease, asked_at = log._request_lease, []

    async def timed_lease(*args: Any, **options: Any) -> object:
        asked_at.append(time.monotonic())
        return await lease(*args, **options)

    monkeypatch.setattr(log, "_request_lease", timed_lease)
    async with log.work("orders", group="billing") as jobs, await anext(jobs):
        jobs.stop()
        standby = log.consume("orders", group="billing", until_empty=True)
        reading = asyncio.create_task(read_all(standby))
        await until(lambda: len(asked_at) > 9)
    assert await reading == []
    assert asked_at[9] - asked_at[8] > held_lease.POLL_S / 2
