"""`is_exhausted` tells the end by `until_empty` from a stop, in every kind of loop."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from typing import Any

import pytest

from cute_logger.client import AsyncClient, Client, Job

pytestmark = pytest.mark.slow

LOOPS = [
    ("consume", {}),
    ("consume", {"partition": "all"}),
    ("consume_log", {}),
    ("work", {}),
    ("work", {"partition": "all"}),
]


@pytest.fixture
async def log(node) -> AsyncIterator[AsyncClient]:
    async with AsyncClient(node.config.http_url) as log:
        await log.create_stream("orders")
        await log.produce("orders", ["a", "b"])
        yield log


def finish(item: object) -> None:
    if isinstance(item, Job):
        with item:
            pass


def cases(client: Any) -> list[tuple[Any, bool]]:
    """Return each kind of loop twice, with whether the test stops it."""
    found = []
    for kind, options in LOOPS:
        for is_stopped in (False, True):
            group = f"group-{len(found)}"
            loop = getattr(client, kind)("orders", group=group, until_empty=True, **options)
            found.append((loop, is_stopped))
    return found


async def test_asynchronous_loops(log) -> None:
    for loop, is_stopped in cases(log):
        async with loop:
            async for item in loop:
                finish(item)
                assert not loop.is_exhausted
                if is_stopped:
                    loop.stop()
            loop.stop()  # too late to matter
        assert loop.is_exhausted != is_stopped


async def test_blocking_loops(node, log) -> None:
    def program() -> None:
        with Client(node.config.http_url) as client:
            for loop, is_stopped in cases(client):
                with loop:
                    for item in loop:
                        finish(item)
                        if is_stopped:
                            loop.stop()
                assert loop.is_exhausted != is_stopped

    await asyncio.to_thread(program)


async def test_batches_exhaust_a_consumer_only_after_the_last_one(log) -> None:
    async with log.consume("orders", group="g", until_empty=True) as orders:
        assert len(await orders.batch()) == 2
        assert not orders.is_exhausted
        assert await orders.batch() == []
        assert orders.is_exhausted


async def test_stop_during_the_last_check_wins(log, monkeypatch) -> None:
    has_checked = asyncio.Event()

    async def stop_and_find_nothing() -> bool:
        jobs.stop()
        has_checked.set()
        return True

    await log.create_stream("empty")
    jobs = log.work("empty", group="g", until_empty=True)
    monkeypatch.setattr(jobs, "_is_queue_empty", stop_and_find_nothing)
    async with jobs:
        assert await anext(jobs, None) is None
        assert has_checked.is_set()
    assert not jobs.is_exhausted
