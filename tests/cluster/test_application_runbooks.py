"""The runbooks on stuck groups, lost records and refused appends, followed as printed."""

from __future__ import annotations

from collections.abc import AsyncIterator

import pytest

from cute_logger.client import AsyncClient
from cute_logger.client.errors import Gap, RecordTooLarge
from cute_logger.testing.cluster import ProcessCluster
from support.runbooks import Runbook


@pytest.fixture
async def log(shared_cluster: ProcessCluster) -> AsyncIterator[AsyncClient]:
    """A client of a cluster where `billing` has processed 17 of 20 orders."""
    await shared_cluster.leader()
    async with AsyncClient(shared_cluster.urls) as client:
        await client.create_stream("orders", {"max.message.bytes": 100})
        await client.produce("orders", [f"order {offset}" for offset in range(20)])
        await client.commit_offset("billing", "orders", 17)
        yield client
        await client.delete_stream("orders")


async def consumed_offsets(log: AsyncClient) -> list[int | None]:
    async with log.consume("orders", group="billing", until_empty=True) as orders:
        return [order.offset async for order in orders]


async def test_bad_record_is_skipped(shared_cluster: ProcessCluster, log: AsyncClient) -> None:
    book = Runbook("group-lag", shared_cluster)
    assert "offset 17" in await book.do()
    assert "order 17" in await book.do()
    await book.do()
    assert await consumed_offsets(log) == [18, 19]


async def test_failing_job_is_skipped_without_repeating_others(log: AsyncClient) -> None:
    done = set()
    async with log.work("orders", group="billing") as jobs:
        async for job in jobs:
            async with job:
                if job.record.offset == 17:
                    job.retry(after=0)
                else:
                    done.add(job.record.offset)
            if job.attempt >= 3 and done == {18, 19}:
                break
    await log.create_stream("orders.dead")
    async with log.work(
        "orders", group="billing", attempts=2, dead_letters="orders.dead", until_empty=True
    ) as jobs:
        async for job in jobs:
            assert job.record.offset == 17
            async with job:
                job.retry(after=0)
    page = await log.read_page("orders.dead", 0)
    assert [letter.value for letter in page.records] == [b"order 17"]


async def test_group_continues_after_a_loss(
    shared_cluster: ProcessCluster, log: AsyncClient
) -> None:
    await log.trim("orders", before=19)
    with pytest.raises(Gap):
        await consumed_offsets(log)
    book = Runbook("group-loss", shared_cluster)
    assert "removed" in await book.do()
    await book.do(2)
    assert await consumed_offsets(log) == [19]


async def test_refused_producer_is_found(shared_cluster: ProcessCluster, log: AsyncClient) -> None:
    with pytest.raises(RecordTooLarge):
        await log.produce("orders", "x" * 300)
    output = await Runbook("refused-appends", shared_cluster).do()
    assert "max.message.bytes" in output
    assert "record_too_large" in output
