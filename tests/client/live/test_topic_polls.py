"""The requests with which a worker on all partitions finds its jobs, and skipped gaps."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import AsyncIterator
from typing import Any

import pytest

from cute_logger.client import AsyncClient, Record, TxAppend
from cute_logger.client.api.topic import Topic
from cute_logger.client.consumer import consumer
from cute_logger.client.work import topic_worker, worker
from cute_logger.node.requests.admission.access import Quota
from support.waiting import DEADLINE_S, until

pytestmark = pytest.mark.slow

GROUP: dict[str, Any] = {"group": "g"}
ROOT = "a-root-token-of-this-test"


@pytest.fixture
async def url(start_node, tmp_path) -> str:
    (file := tmp_path / "root").touch(mode=0o600)
    file.write_text(ROOT)
    node = await start_node(root_token_file=str(file))
    return node.config.http_url


@pytest.fixture
async def log(url, monkeypatch) -> AsyncIterator[AsyncClient]:
    monkeypatch.setattr(Topic, "listing_s", 0.01)
    monkeypatch.setattr(topic_worker, "IDLE_LISTING_S", 0.01)
    async with AsyncClient(url, token=ROOT, timeout=120) as log:
        await log.create_stream("orders", partitions=4)
        yield log


@pytest.fixture
def requests(monkeypatch: pytest.MonkeyPatch) -> Counter[str]:
    """The numbers of listings, refreshes, and each partition's polls and long polls."""
    counts = Counter[str]()

    def count(owner: type, method: str, label: Any) -> None:
        original = getattr(owner, method)

        async def counted(self: object, *args: Any, **options: Any) -> Any:
            counts[label(*args, **options)] += 1
            return await original(self, *args, **options)

        monkeypatch.setattr(owner, method, counted)

    def poll_label(name: str, _: int, *, waits: bool = True) -> str:
        return f"long poll {name}" if waits else f"poll {name}"

    count(Topic, "positions", lambda *_, **__: "listing")
    count(Topic, "refresh", lambda *_, **__: "refresh")
    count(worker.Worker, "_poll", poll_label)
    return counts


async def until_more(requests: Counter[str], kind: str, count: int) -> None:
    goal = requests[kind] + count
    await until(lambda: requests[kind] >= goal)


async def test_idle_worker_has_one_poll_and_lists_without_refreshing(log, requests, monkeypatch):
    monkeypatch.setattr(topic_worker, "REFRESH_S", 3600)
    async with log.work("orders", **GROUP) as jobs:
        waiting = asyncio.ensure_future(anext(jobs))
        await until_more(requests, "listing", 10)
        await until(lambda: requests["long poll orders@0"])
        assert [kind for kind in requests if "long poll" in kind] == ["long poll orders@0"]
        assert requests["refresh"] == 2
        await log.produce("orders@3", "job")
        with await waiting as job:
            pass
    assert job.record.stream == "orders@3"


async def test_busy_worker_only_looks_for_partitions(log, requests, monkeypatch) -> None:
    monkeypatch.setattr(topic_worker, "REFRESH_S", 0.02)
    await log.produce("orders@1", "job")
    async with log.work("orders", **GROUP) as jobs:
        with await anext(jobs):
            await until_more(requests, "refresh", 2)
            before = requests["listing"]
            await until_more(requests, "refresh", 10)
            listings = requests["listing"] - before
    assert listings == 0


async def test_single_partition_is_listed_once(log, requests, monkeypatch) -> None:
    monkeypatch.setattr(topic_worker, "REFRESH_S", 0.02)
    await log.create_stream("single")
    async with log.work("single", group="g", partition="all") as jobs:
        waiting = asyncio.ensure_future(anext(jobs, None))
        await until_more(requests, "refresh", 10)
        jobs.stop()
        await waiting
    assert requests["listing"] == 1


async def test_delayed_and_retried_jobs_are_found(log, monkeypatch) -> None:
    monkeypatch.setattr(topic_worker, "POLL_S", 3600)
    await log.produce("orders@2", "job", delay=0.3)
    async with log.work("orders", backoff=0.3, **GROUP) as jobs:
        (await anext(jobs)).retry()
        with await anext(jobs) as job:
            pass
    assert job.attempt == 2


async def test_blocked_jobs_cause_no_poll_for_each_listing(log, requests, monkeypatch) -> None:
    monkeypatch.setattr(topic_worker, "POLL_S", 3600)
    await log.produce("orders@1", [Record("job", key="ann")] * 2)
    async with log.work("orders", **GROUP) as jobs:
        with await anext(jobs):
            waiting = asyncio.ensure_future(anext(jobs))
            await until_more(requests, "listing", 5)
            before = requests["poll orders@1"]
            await until_more(requests, "listing", 20)
            polls = requests["poll orders@1"] - before
            await log.produce("orders@1", "beside", key="bob")
            beside = await waiting
    assert polls <= 2
    assert beside.record.value == b"beside"


async def test_open_poll_of_a_busy_worker_keeps_no_job(log, requests, monkeypatch) -> None:
    monkeypatch.setattr(worker, "IDLE_S", 3600)
    async with log.work("orders", ttl=3600, **GROUP) as busy, log.work("orders", **GROUP) as idle:
        waiting = asyncio.ensure_future(anext(busy))
        await until(lambda: requests["long poll orders@0"])
        await log.produce("orders@1", "long")
        with await waiting:
            await log.produce("orders@0", "next")
            job = await asyncio.wait_for(anext(idle), DEADLINE_S)
    assert (job.record.value, job.attempt) == (b"next", 1)


async def test_round_that_loses_to_the_long_poll_keeps_no_job(log, monkeypatch) -> None:
    monkeypatch.setattr(worker, "IDLE_S", 3600)
    poll, has_job = worker.Worker._poll, asyncio.Event()

    async def slow_round(self, name: str, count: int, *, waits: bool = True) -> worker.Polled:
        polled = await poll(self, name, count, waits=waits)
        if name == "orders@1":
            await log.produce("orders@0", "quicker")
            await has_job.wait()
        return polled

    async def is_released() -> bool:
        return [job.state for job in await log.jobs("orders@1", "g")] == ["free"]

    monkeypatch.setattr(worker.Worker, "_poll", slow_round)
    await log.produce("orders@1", "slower")
    async with log.work("orders", ttl=3600, **GROUP) as jobs:
        with await anext(jobs):
            has_job.set()
            await until(is_released)


async def test_worker_stops_prefetching_once_it_is_idle(log, requests) -> None:
    await log.produce("orders@1", ["quick"] * 20)
    async with log.work("orders", **GROUP) as jobs:
        for _ in range(20):
            with await anext(jobs):
                pass
        await log.wait_for_jobs("orders", "g")
        waiting = asyncio.ensure_future(anext(jobs))
        await until_more(requests, "listing", 5)
        await log.produce("orders@2", ["long"] * 8)
        await waiting
        states = Counter(job.state for job in await log.jobs("orders@2", "g"))
    assert states["taken"] == 1


async def test_transaction_frees_the_next_job_of_its_key_without_a_listing(
    log, requests, monkeypatch
) -> None:
    await log.create_stream("results")
    await log.produce("orders@1", [Record("job", key="ann")] * 2)
    async with log.work("orders", ttl=3600, **GROUP) as jobs:
        first = await anext(jobs)
        monkeypatch.setattr(topic_worker.TopicWorker, "_find_due", lambda *_: None)
        async with first:
            second = asyncio.ensure_future(anext(jobs))
            await until_more(requests, "listing", 1)
            await until(lambda: not jobs._due)
            await until_more(requests, "listing", 5)
            await jobs.transact(first, [TxAppend("results", "done")])
        job = await asyncio.wait_for(second, DEADLINE_S)
    assert job.record.offset == 1


async def test_batch_takes_no_job_before_it_has_joined_all_partitions(
    log, requests, monkeypatch
) -> None:
    join, done = topic_worker.TopicWorker._join, []

    async def slow_join(self, partition: str) -> None:
        if partition == "orders@0":
            await until_more(requests, "listing", 3)  # by the checks of `until_empty`
        await join(self, partition)

    monkeypatch.setattr(topic_worker.TopicWorker, "_join", slow_join)
    await log.produce("orders@0", "open", key="account")
    await log.produce("orders@1", "close", key="account")
    async with log.work("orders", until_empty=True, **GROUP) as jobs:
        async for job in jobs:
            async with job:
                done.append(job.record.value)
    assert done == [b"open", b"close"]
    assert jobs.is_exhausted


async def test_throttled_worker_leaves_the_quota_to_its_renewals(url, log, requests, monkeypatch):
    monkeypatch.setattr(topic_worker, "REFRESH_S", 0.02)
    monkeypatch.setattr(topic_worker, "POLL_S", 3600)
    monkeypatch.setattr(topic_worker, "THROTTLED_S", 3600)
    token = await log.create_token("app", "admin", requests_per_s=10_000)
    async with AsyncClient(url, token=token) as limited, limited.work("orders", **GROUP) as jobs:
        waiting = asyncio.ensure_future(anext(jobs, None))
        await until_more(requests, "listing", 3)
        with monkeypatch.context() as patch:
            patch.setattr(Quota, "wait_s", lambda _: 0.5)
            await until(lambda: jobs._throttled_at > 0)
        before = requests["listing"]
        await until_more(requests, "refresh", 20)
        assert requests["listing"] == before
        jobs.stop()
        await waiting


@pytest.mark.parametrize("until_empty", [True, False])
async def test_skipped_gap_is_committed_without_a_later_record(log, until_empty) -> None:
    async def offsets() -> list[int | None]:
        return [await log.committed_offset("g", name) for name in ("orders@1", "orders@2")]

    async def has_committed() -> bool:
        return await offsets() == [3, 3]

    async with log.consume("orders", until_empty=True, **GROUP) as orders:
        assert await orders.batch() == []
    for name, start in ("orders@1", 3), ("orders@2", 2):
        await log.produce(name, ["order"] * 3)
        await log.trim(name, start)
    async with log.consume("orders", on_gap="skip", until_empty=until_empty, **GROUP) as orders:
        assert (await anext(orders)).stream == "orders@2"
        waiting = asyncio.ensure_future(anext(orders, None))
        if not until_empty:
            await until(has_committed)
            orders.stop()
        assert await waiting is None
    assert await offsets() == [3, 3]
    async with log.consume("orders", until_empty=True, **GROUP) as orders:
        assert await orders.batch() == []


async def test_skipped_gap_is_not_committed_past_an_unfinished_record(log) -> None:
    await log.produce("orders@1", "unfinished")
    async with log.consume("orders", on_gap="skip", **GROUP) as orders:
        await anext(orders)
        orders._deliveries.skip_gap("orders@1", 1)
    assert await log.committed_offset("g", "orders@1") == 0


async def test_skipped_gap_is_not_committed_past_a_transaction(log, monkeypatch) -> None:
    """The transaction also commits the earlier record, which must not be a step backwards."""
    transact = log.transact

    async def slow_transact(*args: Any, **options: Any) -> Any:
        await orders._commit()  # as the periodic commit may
        return await transact(*args, **options)

    monkeypatch.setattr(consumer, "COMMIT_EVERY_S", 3600)
    await log.produce("orders@1", "ignored")
    async with log.consume("orders", on_gap="skip", until_empty=True, **GROUP) as orders:
        await anext(orders)
        orders._deliveries.skip_gap("orders@1", 2)
        await log.produce("orders@2", "order")
        await anext(orders)
        await log.produce("orders@1", "removed")
        monkeypatch.setattr(log, "transact", slow_transact)
        await orders.transact()
    assert await log.committed_offset("g", "orders@1") == 2
