"""Cleanup finishes in a cancelled scope of anyio, within a bound."""

from __future__ import annotations

import asyncio

import anyio
import pytest

from cute_logger import AsyncClient, CuteError
from cute_logger.client.aio import cancellation
from cute_logger.testing import CuteCluster
from support.scripted_node import Plays, ScriptedNode
from support.waiting import DEADLINE_S

pytestmark = [pytest.mark.slow, pytest.mark.interpreter]

HOUR_S = 3600


@pytest.fixture(autouse=True)
def long_grace(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(cancellation, "GRACE_S", HOUR_S)


async def cancel(scope: anyio.CancelScope) -> None:
    scope.cancel()
    await anyio.sleep_forever()


async def test_explicit_cleanup_sends_the_last_record(node: ScriptedNode) -> None:
    log = AsyncClient(node.url)
    producer, unclosed = log.producer("s"), log.producer("s", linger_ms=HOUR_S * 1000)
    with anyio.CancelScope() as scope:
        try:
            await (await producer.send("first"))
            await cancel(scope)
        finally:
            await unclosed.send("third")
            await producer.send("second")
            await producer.close()
            await log.close()
    assert scope.cancelled_caught
    assert node.values == [b"first", b"second", b"third"]
    assert not asyncio.current_task().cancelling()


async def test_cancellation_during_the_cleanup_lets_it_finish(node: ScriptedNode) -> None:
    node.plays = [Plays.after(respond := asyncio.Event())]

    async def cancel_and_respond() -> None:
        await node.wait_for_appends(1)
        scope.cancel()
        respond.set()

    cancelling = asyncio.create_task(cancel_and_respond())
    with anyio.CancelScope() as scope:
        async with AsyncClient(node.url) as log, log.producer("s") as producer:
            sent = await producer.send("a")
        await anyio.sleep_forever()
    await cancelling
    assert sent.result() == 0


@pytest.mark.parametrize("closes_producer", [False, True])
async def test_cleanup_in_an_outage_is_bounded_and_reports_the_loss(
    node: ScriptedNode,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
    closes_producer: bool,
) -> None:
    monkeypatch.setattr(cancellation, "GRACE_S", 0.05)
    monkeypatch.setattr("cute_logger.client.async_client.CLOSING_S", HOUR_S)
    node.freeze()
    async with asyncio.timeout(DEADLINE_S):
        with anyio.CancelScope() as scope:
            async with AsyncClient(node.url, timeout=HOUR_S) as log:
                producer = log.producer("s")
                sent = await producer.send("a")
                scope.cancel()
                if closes_producer:
                    await producer.close()
    assert scope.cancelled_caught
    assert "not acknowledged: 1 (" in caplog.text
    assert isinstance(sent.exception(), CuteError)
    assert log._caller.lifetime.is_over


async def test_timeouts_around_close_still_apply(node: ScriptedNode) -> None:
    node.freeze()
    async with asyncio.timeout(DEADLINE_S), AsyncClient(node.url, timeout=HOUR_S) as log:
        first, second = log.producer("s"), log.producer("s")
        sent = [await first.send("a"), await second.send("b")]
        with pytest.raises(TimeoutError), anyio.fail_after(0.5):
            await first.close()
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(second.close(), 0.05)
        assert all(future.done() for future in sent)


async def test_refusal_during_the_cleanup_is_logged(
    node: ScriptedNode, caplog: pytest.LogCaptureFixture
) -> None:
    node.plays = [Plays.refuse(404, "unknown_stream")]
    with anyio.CancelScope() as scope:
        async with AsyncClient(node.url) as log, log.producer("s") as producer:
            await producer.send("a")
            await cancel(scope)
    assert "unknown_stream" in caplog.text


@pytest.fixture
def urls(cute_cluster: CuteCluster) -> list[str]:
    cute_cluster.client().produce("s", ["done", "interrupted"], create=True)
    return cute_cluster.urls


async def test_consumer_commits_and_releases_its_lease(urls: list[str]) -> None:
    async with AsyncClient(urls) as log:
        with anyio.CancelScope() as scope:
            async with log.consume("s", group="g") as consumer:
                async for record in consumer:
                    if record.offset == 1:
                        await cancel(scope)
        assert (await log.lease("g", "s", member="next")).offset == 1


async def test_worker_reports_its_jobs(urls: list[str]) -> None:
    async with asyncio.timeout(DEADLINE_S), AsyncClient(urls) as log:
        with anyio.CancelScope() as scope:
            async with log.work("s", group="g", ttl=300) as worker:
                async for job in worker:
                    async with job:
                        if job.record.offset == 1:
                            await cancel(scope)
        async with log.work("s", group="g") as worker, await anext(worker) as job:
            pass
        assert (job.record.offset, job.attempt) == (1, 1)
