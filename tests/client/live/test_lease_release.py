"""A holder that is cancelled leaves no lease, whichever of its requests is in flight."""

from __future__ import annotations

import asyncio
import re
from collections.abc import AsyncIterator
from random import Random
from typing import Any

import anyio
import pytest

from cute_logger.client import AsyncClient
from cute_logger.client.consumer import held_lease, topic_lease
from cute_logger.testing.late_proxy import LateProxy
from support.waiting import until

pytestmark = pytest.mark.slow

NAMES = ["orders", "orders@1", "orders@2"]
FIRST = rb"POST \S*/orders/lease"
RENEWAL = rb"POST \S*/orders(%400)?/lease\S*hold_ms"
OTHER = rb"POST \S*/orders(@|%40)2/lease"


class StallingProxy(LateProxy):
    """Keeps one request without a response. No node learns that its client has disconnected."""

    pattern = b""
    skipped = 0
    """Number of matching requests that pass first."""
    stalled = b""

    async def _respond(self, request: bytes) -> bytes | None:
        if self.pattern and not self.stalled and re.match(self.pattern, request):
            if not self.skipped:
                self.stalled = request
                await asyncio.Future()
            self.skipped -= 1
        return await self.deliver(request)


@pytest.fixture
async def proxy(node, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[StallingProxy]:
    monkeypatch.setattr(held_lease, "TTL_MS", 3_600_000)
    monkeypatch.setattr(held_lease, "HOLD_MS", 50)
    monkeypatch.setattr(held_lease, "TRY_S", 60)
    async with StallingProxy([node.config.http_url], Random(0)) as proxy:
        yield proxy


@pytest.fixture
async def log(proxy: StallingProxy) -> AsyncIterator[AsyncClient]:
    async with AsyncClient(proxy.url, timeout=120) as log:
        # This also gets the client its ticket, without which a stalled request would be refused.
        await log.create_stream("orders")
        await log.produce("orders", "a pear")
        yield log


async def consume(log: AsyncClient, **options: Any) -> None:
    async with log.consume("orders", group="g", **options) as orders:
        async for _ in orders:
            await orders.transact()


def leased(node) -> list[str]:
    """Return the partitions with a lease that was not released, even if it has expired."""
    groups = node.replica._engine.machine.groups
    return [name for name in NAMES if (position := groups.find("g", name)) and position.lease]


@pytest.mark.parametrize("is_late", [False, True], ids=["applied", "late"])
@pytest.mark.parametrize(
    ("partition", "pattern", "skipped"),
    [
        pytest.param(None, RENEWAL, 2, id="renewal"),
        pytest.param("all", RENEWAL, 2, id="renewal of the first partition"),
        pytest.param("all", OTHER, 0, id="entry into another partition"),
        pytest.param("all", OTHER, 1, id="renewal of another partition"),
        pytest.param("all", rb"POST /v1/tx", 1, id="transaction"),
    ],
)
async def test_request_in_flight_leaves_no_lease(
    node, proxy, log, monkeypatch, partition, pattern, skipped, is_late
) -> None:
    monkeypatch.setattr(topic_lease, "TTL_MS", 600)
    if partition is not None:
        await log.alter_stream("orders", partitions=len(NAMES))
    proxy.pattern, proxy.skipped = pattern, skipped
    consuming = asyncio.create_task(consume(log, partition=partition))
    await until(lambda: proxy.stalled)
    if not is_late:
        await proxy.deliver(proxy.stalled)
    consuming.cancel()
    with pytest.raises(asyncio.CancelledError):
        await consuming
    if is_late:
        await proxy.deliver(proxy.stalled)
    assert leased(node) == []


async def test_cancelled_entry_sends_no_further_request(node, proxy, log) -> None:
    """Waiting for one would prolong the caller's own timeout."""
    proxy.pattern = FIRST
    consuming = asyncio.create_task(consume(log))
    await until(lambda: proxy.stalled)
    proxy.stalled = b""
    consuming.cancel()
    with pytest.raises(asyncio.CancelledError):
        await consuming
    assert not proxy.stalled


async def test_cancelled_scope_leaves_no_lease_while_the_start_is_committed(
    node, proxy, log
) -> None:
    proxy.pattern = rb"PUT /v1/groups"
    async with anyio.create_task_group() as tasks:
        tasks.start_soon(lambda: consume(log, start="latest"))
        await until(lambda: proxy.stalled)
        tasks.cancel_scope.cancel()
    assert leased(node) == []


async def test_release_outlasts_a_cancellation(node, log, monkeypatch) -> None:
    release_lease = log.release_lease

    async def cancel_and_release(*args: Any, **options: Any) -> None:
        consuming.cancel()
        await asyncio.sleep(0)
        await release_lease(*args, **options)

    monkeypatch.setattr(log, "release_lease", cancel_and_release)
    consuming = asyncio.create_task(consume(log, until_empty=True))
    with pytest.raises(asyncio.CancelledError):
        await consuming
    await until(lambda: not leased(node))
