"""A Kafka client cannot join a group whose work it would repeat, or reset a job queue."""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Any

import pytest

from cute_logger.client import AsyncClient
from cute_logger.node.kafka.protocol.errors import (
    GROUP_SUBSCRIBED_TO_TOPIC,
    INCONSISTENT_GROUP_PROTOCOL,
    NON_EMPTY_GROUP,
)
from support.kafka import KafkaEnd, ask_to_join, join_alone, kafka, of, one
from support.waiting import until

Join = Callable[[str, str], Awaitable[int]]


@pytest.fixture(params=["classic", "consumer", "pattern"])
def join(request: Any, node: Any) -> Join:
    """A function that joins a group with one topic, and returns Kafka's error code."""

    async def join(group: str, topic: str) -> int:
        async with kafka(node.config.http) as end:
            if request.param == "classic":
                return (await ask_to_join(end, group, topic))["error"]
            is_pattern = request.param == "pattern"
            response = await end.ask(
                "ConsumerGroupHeartbeat",
                group=group,
                member="only",
                epoch=0,
                instance=None,
                rack=None,
                rebalance_ms=60_000,
                topics=[] if is_pattern else [topic],
                pattern=f"{topic}.*" if is_pattern else None,
                assignor=None,
                owned=[],
            )
            return response["error"]

    return join


async def test_group_of_workers_is_refused_until_it_is_reset(
    node: Any, join: Join, caplog: Any
) -> None:
    async with AsyncClient([node.config.http_url]) as log:
        await log.create_stream("mails")
        await log.produce("mails", "reminder", delay=86_400)
        await log.produce("mails", "welcome")
        async with log.work("mails", group="mailers", until_empty=True) as jobs:
            async for job in jobs:
                async with job:
                    pass
        assert await join("mailers", "mails") == INCONSISTENT_GROUP_PROTOCOL
        assert "the group mailers belongs to workers" in caplog.text
        assert await join("audit", "mails") == 0
        await log.commit_offset("mailers", "mails", 2)
        assert await join("mailers", "mails") == 0


async def test_group_of_workers_may_read_another_topic(node: Any, join: Join) -> None:
    async with AsyncClient([node.config.http_url]) as log:
        await log.create_stream("mails")
        await log.create_stream("orders")
        await log.produce("mails", "reminder", delay=86_400)
        async with log.work("mails", group="mailers", until_empty=True) as jobs:
            assert [job async for job in jobs] == []
        assert await join("mailers", "orders") == 0


async def test_group_of_a_pattern_is_refused_until_it_has_an_offset(
    node: Any, join: Join, caplog: Any
) -> None:
    async with AsyncClient([node.config.http_url]) as log:
        await log.create_stream("orders")
        await log.produce("orders", "pear")
        async with log.consume_log("orders*", group="billing", until_empty=True) as records:
            assert len([record async for record in records]) == 1
        assert await join("billing", "orders") == INCONSISTENT_GROUP_PROTOCOL
        assert "cute group commit billing orders --continue" in caplog.text
        await log.commit_offset("billing", "orders", 1)
        assert await join("billing", "orders") == 0


async def test_return_from_a_pattern_to_a_kept_offset_is_refused(node: Any, join: Join) -> None:
    async with AsyncClient([node.config.http_url]) as log:
        receipt = await log.produce("orders", "pear", create=True)
        await log.commit_offset("billing", "orders", 1)
        await log.commit_offset("billing", "@orders*", receipt.index)
        await log.produce("orders", "plum")
        async with log.consume_log("orders*", group="billing", until_empty=True) as records:
            assert len([record async for record in records]) == 1
        assert await join("billing", "orders") == INCONSISTENT_GROUP_PROTOCOL


@pytest.fixture
async def log(node: Any) -> AsyncIterator[AsyncClient]:
    async with AsyncClient([node.config.http_url]) as client:
        await client.create_stream("mails")
        yield client


async def work(log: AsyncClient) -> list[bytes]:
    """Finish the due jobs of the group `mailers`, and return their values."""
    values = []
    async with log.work("mails", group="mailers", until_empty=True) as jobs:
        async for job in jobs:
            async with job:
                values.append(job.record.value)
    return values


async def use_queue(log: AsyncClient, *, has_open_job: bool) -> None:
    """Let workers reach the offset 2; the first job may stay open."""
    await log.produce("mails", "reminder", delay=86_400 if has_open_job else None)
    await log.produce("mails", "welcome")
    assert b"welcome" in await work(log)


async def commit(end: KafkaEnd, offset: int, member: str = "", generation: int = -1) -> int:
    response = await end.ask(
        "OffsetCommit",
        group="mailers",
        generation=generation,
        member=member,
        instance="only" if member else None,
        topics=of("mails", offset=offset, metadata=None),
    )
    return one(response["topics"])["error"]


async def hold_offset(end: KafkaEnd, offset: int) -> tuple[dict[str, Any], int]:
    """Begin a transaction with an offset; return its producer's fields, and the error code."""
    registered = await end.ask(
        "InitProducerId",
        transactional_id="till",
        transaction_ms=60_000,
        producer_id=-1,
        producer_epoch=-1,
    )
    producer = {name: registered[name] for name in ("producer_id", "producer_epoch")}
    producer["transactional_id"] = "till"
    await end.ask("AddOffsetsToTxn", **producer, group="mailers")
    topics = of("mails", offset=offset, metadata=None)
    held = await end.ask(
        "TxnOffsetCommit", **producer, group="mailers", instance=None, topics=topics
    )
    return producer, one(held["topics"])["error"]


async def commit_in_transaction(end: KafkaEnd, offset: int) -> int:
    producer, error = await hold_offset(end, offset)
    ended = await end.ask("EndTxn", **producer, commits=True)
    assert bool(ended["error"]) == bool(error)
    return error


@pytest.mark.parametrize("send", [commit, commit_in_transaction])
@pytest.mark.parametrize(
    ("has_open_job", "offset"), [(True, 0), (True, 1), (True, 2), (False, 1), (False, -2)]
)
async def test_commit_does_not_reset_a_queue(node, log, caplog, send, has_open_job, offset) -> None:
    await use_queue(log, has_open_job=has_open_job)
    async with kafka(node.config.http) as end:
        assert await send(end, offset) == INCONSISTENT_GROUP_PROTOCOL
        assert "commit: the group mailers belongs to workers" in caplog.text
        assert await work(log) == []
        await log.commit_offset("mailers", "mails", 2)
        assert await send(end, offset) == 0


@pytest.mark.parametrize("send", [commit, commit_in_transaction])
async def test_consumer_takes_over_from_finished_workers(node, log, send) -> None:
    await use_queue(log, has_open_job=False)
    await until(lambda: not node.replica.jobs.has_workers("mailers"))  # it would open the next job
    await log.produce("mails", "invoice")
    async with kafka(node.config.http) as end:
        assert await send(end, 3) == 0
    assert await log.committed_offset("mailers", "mails") == 3


async def test_trimmed_open_job_does_not_let_a_commit_rewind(node, log) -> None:
    await use_queue(log, has_open_job=True)
    await until(lambda: not node.replica.jobs.has_workers("mailers"))  # it would close that job
    await log.trim("mails", 1)
    async with kafka(node.config.http) as end:
        assert await commit(end, 1) == INCONSISTENT_GROUP_PROTOCOL
        assert await commit(end, 2) == 0
    assert await work(log) == []


async def test_member_that_joined_before_the_workers_cannot_commit(node, log) -> None:
    await join_alone(node.config.http, "mailers", "mails")
    await use_queue(log, has_open_job=True)
    (member,) = (await log.group("mailers")).members
    async with kafka(node.config.http) as end:
        assert await commit(end, 1, member.id, 1) == INCONSISTENT_GROUP_PROTOCOL
    assert await work(log) == []


async def test_transaction_that_began_before_the_workers_fails(node, log) -> None:
    async with kafka(node.config.http) as end:
        producer, error = await hold_offset(end, 0)
        assert error == 0
        await use_queue(log, has_open_job=True)
        assert (await end.ask("EndTxn", **producer, commits=True))["error"]
    assert await work(log) == []


@pytest.mark.parametrize("has_open_job", [True, False])
async def test_deletion_does_not_reset_a_queue(node, log, caplog, has_open_job) -> None:
    await use_queue(log, has_open_job=has_open_job)
    async with kafka(node.config.http) as end:

        async def delete() -> tuple[int, int]:
            offsets = await end.ask("OffsetDelete", group="mailers", topics=of("mails"))
            groups = await end.ask("DeleteGroups", groups=["mailers"])
            return one(offsets["topics"])["error"], groups["groups"][0]["error"]

        await log.produce("other", "x", create=True)
        await log.commit_offset("mailers", "other", 1)
        assert await delete() == (GROUP_SUBSCRIBED_TO_TOPIC, NON_EMPTY_GROUP)
        assert "deletion: the group mailers belongs to workers" in caplog.text
        assert await work(log) == []
        await log.commit_offset("mailers", "mails", 2)
        assert await delete() == (0, 0)
