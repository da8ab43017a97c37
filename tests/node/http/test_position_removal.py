"""One position of a group can be removed, unless a program uses it."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from typing import Any

import pytest

from cute_logger.client import AsyncClient
from cute_logger.commands.admin.new_positions import (
    apply_switch,
    plan_continuation,
    remove_replaced,
)
from support.kafka import join_alone
from support.waiting import until

OFFSET = "/v1/groups/g/streams/mails/offset"


@pytest.fixture
async def log(node: Any) -> AsyncIterator[AsyncClient]:
    async with AsyncClient([node.config.http_url]) as client:
        await client.produce("mails", "first", create=True)
        await client.commit_offset("g", "mails", 1)
        yield client


async def positions(log: AsyncClient) -> list[str]:
    return [each.stream for each in (await log.group("g")).streams]


async def test_only_a_free_position_is_removed(node: Any, log: AsyncClient) -> None:
    await log.commit_offset("g", "@other", 0)
    lease = await log.lease("g", "mails")
    await node.call("DELETE", OFFSET, status=409)
    await log.release_lease(lease)
    for _ in range(2):
        await node.call("DELETE", OFFSET, status=204)
    assert await positions(log) == ["@other"]


async def test_position_of_a_kafka_member_is_kept(node: Any, log: AsyncClient) -> None:
    await join_alone(node.config.http, "g", "mails")
    await node.call("DELETE", OFFSET, status=409)
    assert await positions(log) == ["mails"]


async def test_switch_beside_a_waiting_worker_repeats_no_job(node: Any, log: AsyncClient) -> None:
    async def switch() -> list[str]:
        planned = await plan_continuation(log, "g", "@mails")
        await apply_switch(log, planned)
        return [*(await remove_replaced(log, planned)).failed]

    async with log.work("mails", group="g") as jobs:
        waiting = asyncio.ensure_future(anext(jobs))
        await until(lambda: node.replica.groups.position("g", "mails").jobs is not None)
        await until(lambda: node.replica.jobs.has_workers("g"))
        assert await switch() == ["mails"]
        await log.produce("mails", "second")
        async with await waiting as job:
            assert job.record.value == b"second"
    await until(lambda: not node.replica.jobs.has_workers("g"))
    assert await switch() == []
    assert await positions(log) == ["@mails"]
    async with log.consume_log("mails", group="g", until_empty=True) as records:
        assert [record async for record in records] == []
