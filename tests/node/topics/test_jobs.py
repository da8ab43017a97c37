"""A key's jobs run one at a time and in commit order, in whichever partitions they are."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from cute_logger.client import AsyncClient, Record
from cute_logger.replication import levels
from cute_logger.replication.api import topic_offers
from cute_logger.replication.errors import InvalidRequest
from cute_logger.replication.model.restores import Piece, SavedJob, SavedQueue
from support.applied import lower
from support.waiting import until

from .helpers import PARTITIONS

pytestmark = pytest.mark.slow

FIRST, SECOND, THIRD = PARTITIONS


async def put(log: AsyncClient, partition: str, *values: str) -> None:
    """Append jobs whose key is their first letter."""
    await log.produce(partition, [Record(value, value[0]) for value in values])


async def ask(node, partition: str, **body: Any) -> dict[str, Any]:
    path = f"/v1/groups/g/streams/{partition}/jobs"
    return await node.call("POST", path, status=200, json=body)


def values(taken: dict[str, Any]) -> list[str]:
    return [job["record"]["value"] for job in taken["jobs"]]


def leased(taken: dict[str, Any], **more: Any) -> list[dict[str, Any]]:
    offsets = [job["record"]["offset"] for job in taken["jobs"]]
    return [{"lease": taken["lease"], "offsets": offsets, **more}]


async def finish(node, partition: str, **body: Any) -> list[str]:
    """Take and finish a partition's available jobs, as a worker in HTTP does."""
    taken = await ask(node, partition, take=100, **body)
    if taken["jobs"]:
        await ask(node, partition, done=leased(taken))
    return values(taken)


async def finish_all(node, count: int) -> list[str]:
    """Poll the partitions in turn, the newest first."""
    done: list[str] = []
    for partition in PARTITIONS[::-1] * count:
        done += await finish(node, partition)
    return done


async def postpone(node, partition: str) -> None:
    taken = await ask(node, partition, take=1)
    await ask(node, partition, failed=leased(taken, delay_ms=3_600_000))


async def grow_twice(log: AsyncClient) -> list[str]:
    """Return the jobs of a key that moves on at each addition, and then back."""
    await put(log, FIRST, "a1")
    await log.alter_stream("orders", partitions=2)
    await put(log, SECOND, "a2")
    await put(log, FIRST, "a3")  # by an outdated route
    await log.alter_stream("orders", partitions=3)
    await put(log, THIRD, "a4", "a5")
    await put(log, SECOND, "a6")
    return [f"a{number}" for number in range(1, 7)]


async def join_all(node, log: AsyncClient, **config: Any) -> None:
    await log.create_stream("orders", config, partitions=3)
    for partition in PARTITIONS:
        await ask(node, partition)


@pytest.mark.parametrize("is_new", [False, True])
async def test_group_that_polls_by_partition_keeps_the_order(node, log, is_new: bool) -> None:
    await log.create_stream("orders")
    if not is_new:
        await ask(node, "orders")
    jobs = await grow_twice(log)
    assert await finish_all(node, len(jobs)) == jobs


async def test_rewound_group_keeps_the_order(node, log, shell, monkeypatch) -> None:
    await log.create_stream("orders")
    jobs = await grow_twice(log)
    await finish_all(node, len(jobs))
    assert (await shell("group commit g orders earliest")).code == 0
    monkeypatch.setattr(topic_offers, "JOINING_MS", 0)
    assert await finish(node, THIRD) == await finish(node, THIRD) == []
    assert await finish_all(node, len(jobs)) == jobs


@pytest.mark.parametrize(("partition", "expected"), [(FIRST, ["a1", "a3"]), (THIRD, ["a4", "a5"])])
async def test_group_of_one_partition_waits_for_no_other(
    node, log, monkeypatch, partition: str, expected: list[str]
) -> None:
    monkeypatch.setattr(topic_offers, "JOINING_MS", 100)
    await log.create_stream("orders")
    if partition == FIRST:  # it gets offsets in the added partitions
        await ask(node, "orders")
    await grow_twice(log)
    done = []
    async with log.work(partition, group="g", until_empty=True) as jobs:
        async for job in jobs:
            async with job:
                done.append(job.record.value.decode())
    assert done == expected


@pytest.mark.parametrize("is_new", [False, True])
async def test_time_to_ask_the_other_partitions_begins_when_a_worker_runs_out_of_jobs(
    node, log, is_new: bool
) -> None:
    """The group has worked only the first partition, for longer than that time."""
    await log.create_stream("orders")
    if not is_new:
        await ask(node, "orders")
    jobs = await grow_twice(log)
    done = await finish(node, FIRST)
    await asyncio.sleep(2 * topic_offers.JOINING_MS / 1000)
    assert await finish(node, FIRST) == []
    assert done + await finish_all(node, len(jobs)) == jobs


async def test_each_addition_gives_a_group_time_to_ask_the_other_partitions(node, log) -> None:
    await log.create_stream("orders")
    await ask(node, "orders")
    for count, partition in (2, SECOND), (3, THIRD):
        await log.alter_stream("orders", partitions=count)
        await put(log, partition, "a1")
        await put(log, FIRST, "a2")
        assert await finish(node, FIRST) == []
        await asyncio.sleep(2 * topic_offers.JOINING_MS / 1000)
        assert await finish(node, FIRST) == ["a2"]


async def test_order_and_open_jobs_survive_a_failover(cluster) -> None:
    async with AsyncClient([node.config.http_url for node in cluster]) as log:
        await log.create_stream("orders")
        jobs = await grow_twice(log)
    leader, *followers = cluster
    running = await ask(followers[0], FIRST, take=9, ttl_ms=600_000)
    assert await finish_all(followers[0], 1) == []
    await leader.replica.stop()
    leader.context.replica = None
    await until(lambda: any(node.replica.status.is_leader for node in followers))
    await leader.recover()
    await until(lambda: all(node.replica.status.ready for node in cluster))
    assert await finish_all(leader, 1) == []
    assert (await ask(leader, FIRST, done=leased(running)))["lost"] == []
    assert values(running) + await finish_all(leader, len(jobs)) == jobs


async def test_retried_job_holds_up_only_its_own_key(node, log) -> None:
    await log.create_stream("orders")
    await put(log, "orders", "a1")
    await postpone(node, "orders")
    await log.alter_stream("orders", partitions=3)
    await put(log, SECOND, "a2", "b1")
    async with log.work("orders", group="g", partition="all", until_empty=True) as jobs:
        async with await anext(jobs) as job:
            assert job.record.value == b"b1"
        assert await anext(jobs, None) is None
    assert [job.state for job in await log.jobs(SECOND, "g")] == ["blocked"]
    with pytest.raises(TimeoutError):
        await log.wait_for_jobs("orders", "g", timeout=0.1)


@pytest.mark.parametrize("end", ["done", "dead letter", "trim"])
async def test_waiting_poll_gets_a_released_job(node, log, end: str) -> None:
    await join_all(node, log)
    await log.create_stream("dead")
    await put(log, FIRST, "a1")
    running = await ask(node, FIRST, take=1, ttl_ms=600_000)
    waiting = asyncio.ensure_future(ask(node, SECOND, take=1, wait_ms=60_000, ttl_ms=600_000))
    await until(lambda: node.replica.jobs._awaited)
    await put(log, SECOND, "a2")
    await until(lambda: node.replica.jobs.open("g", SECOND, 0, 1))
    assert not waiting.done()
    if end == "trim":
        await log.trim(FIRST, 1)
    letters = {"failed": leased(running), "attempts": 1, "dead_letters": "dead"}
    await ask(
        node, FIRST, **{"done": {"done": leased(running)}, "dead letter": letters}.get(end, {})
    )
    assert values(await waiting) == ["a2"]


async def test_waiting_worker_gets_no_appended_job_before_an_unreached_one(node, log) -> None:
    await join_all(node, log)
    waiting = asyncio.ensure_future(ask(node, SECOND, take=1, wait_ms=60_000))
    await until(lambda: node.replica.jobs._awaited)
    await put(log, FIRST, "a1")
    await put(log, SECOND, "a2", "b1")
    assert values(await waiting) == ["b1"]


async def test_full_queues_cause_no_deadlock(node, log, monkeypatch) -> None:
    lower(monkeypatch, "open_jobs", 2)
    await join_all(node, log)
    jobs = [f"a{number}" for number in range(12)]
    for number, partition in enumerate([THIRD, FIRST, SECOND, THIRD]):
        await put(log, partition, *jobs[3 * number : 3 * number + 3])
    assert await finish(node, SECOND, wait_ms=60_000) == []
    assert await finish_all(node, len(jobs)) == jobs


async def test_poll_does_not_last_while_a_full_queue_is_worked(node, log, monkeypatch) -> None:
    lower(monkeypatch, "open_jobs", 2)
    await join_all(node, log)
    await put(log, FIRST, *"abcdefgh")
    await put(log, SECOND, "z")
    offer, done = topic_offers.TopicOffers.offer, []

    async def offer_and_work(self, group, stream, *rest):
        outcome = await offer(self, group, stream, *rest)
        if stream.name == SECOND:
            done.extend(await finish(node, FIRST))
        return outcome

    monkeypatch.setattr(topic_offers.TopicOffers, "offer", offer_and_work)
    assert (await finish(node, SECOND), done) == ([], ["a", "b"])


@pytest.mark.parametrize("delay", [None, 3_600])
async def test_backlog_leaves_open_jobs_for_other_groups(node, log, monkeypatch, delay) -> None:
    """Only delayed jobs must all be opened: no worker would take them out of the way."""
    lower(monkeypatch, "open_jobs_in_all", 20)
    for name in "AHEAD_MIN", "AHEAD_MAX":
        monkeypatch.setattr(topic_offers, name, 2)
    await join_all(node, log)
    for key in "abcdefghijklmnop":
        await log.produce(FIRST, key, key=key, delay=delay)
    await put(log, SECOND, "z")
    done = await finish(node, SECOND)
    assert (done, len(await log.jobs(FIRST, "g"))) == ((["z"], 16) if delay else ([], 10))
    assert delay or sorted(await finish_all(node, 2)) == [*"abcdefghijklmnopz"]


async def test_merges_read_a_partition_only_when_it_is_next(node, log, monkeypatch) -> None:
    monkeypatch.setattr(topic_offers, "AHEAD_MAX", 1)
    await join_all(node, log)
    await put(log, FIRST, *"abcdefgh")
    await put(log, THIRD, "y")
    await put(log, SECOND, "z")
    commits, read = topic_offers._commits, []
    monkeypatch.setattr(topic_offers, "_commits", lambda *args: read.append(1) or commits(*args))
    assert await finish(node, SECOND) == ["z"]
    assert len(read) == 10 + 2


async def test_merge_continues_beyond_its_limits(node, log, monkeypatch) -> None:
    for name, most in {"AHEAD_MAX": 2, "FIRST_READ_BYTES": 1, "READ_BYTES": 1}.items():
        monkeypatch.setattr(topic_offers, name, most)
    await join_all(node, log)
    await put(log, FIRST, "b1", "c1", "d1")
    await put(log, FIRST, "e1", "a1")
    await put(log, SECOND, "a2", "f1")
    assert await finish(node, SECOND) == ["f1"]


@pytest.mark.parametrize("case", ["free keys", "no keys"])
async def test_partitions_are_independent_without_shared_keys(node, log, case: str) -> None:
    await join_all(node, log, **({"partitioner": "none"} if case == "free keys" else {}))
    for partition in PARTITIONS:
        await log.produce(partition, partition, key="a" if case == "free keys" else None)
    assert await finish(node, THIRD) == [THIRD]
    assert await log.jobs(FIRST, "g") == []


async def test_restored_topic_keeps_the_order_of_open_and_unreached_jobs(
    node, log, shell, tmp_path
) -> None:
    await join_all(node, log)
    jobs = [f"a{number}" for number in range(6)]
    for job, partition in zip(jobs, [SECOND, FIRST, THIRD] * 2, strict=True):
        await put(log, partition, job)
        if job == "a2":
            assert await finish(node, THIRD) == []
    backups = tmp_path / "backups"
    for line in (
        f"backup create {backups}",
        "stream rm orders --yes",
        f"backup restore-stream {backups} orders",
    ):
        assert (await shell(line)).code == 0
    assert await finish_all(node, len(jobs)) == jobs


async def test_order_of_saved_jobs_needs_its_feature_level(node, monkeypatch) -> None:
    monkeypatch.setattr(levels, "ONE_LOG", levels.NEWEST_LEVEL + 1)
    piece = Piece(queues=[SavedQueue(0, "g", 1, [SavedJob(0, key=7, turn=1)])])
    with pytest.raises(InvalidRequest, match="needs feature level"):
        await node.replica.restores.stage("orders", "run", 0, piece, timeout_s=60)
