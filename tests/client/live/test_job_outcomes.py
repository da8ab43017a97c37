"""The outcomes of nested jobs, and what a worker logs about dead letters and pools."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack
from typing import Any

import pytest

from cute_logger.client import AsyncClient, Job
from support.waiting import until

pytestmark = pytest.mark.slow


@pytest.fixture
async def log(node: Any) -> AsyncIterator[AsyncClient]:
    async with AsyncClient([node.config.http_url]) as client:
        await client.create_stream("dead")
        await client.produce("jobs", ["a", "b", "c"], create=True)
        yield client


async def failed(log: AsyncClient, group: str = "g") -> list[int]:
    return [job.offset for job in await log.jobs("jobs", group) if job.attempts]


def fail(job: Job) -> None:
    with job:
        raise ValueError("no")


async def test_nested_jobs_fail_together_also_between_those_of_another_worker(
    log: AsyncClient,
) -> None:
    async with (
        log.work("jobs", group="g", backoff=600) as first,
        log.work("jobs", group="h", backoff=600) as second,
        AsyncExitStack() as stack,
    ):
        for worker in (first, second, second, first, first):
            await stack.enter_async_context(await anext(worker))
        raise ConnectionError("the database is down")
    assert (await failed(log), await failed(log, "h")) == ([0, 1, 2], [0, 1])


async def test_job_of_another_worker_task_or_thread_fails_alone(log: AsyncClient) -> None:
    async def fail_in_task(job: Job) -> None:
        fail(job)

    async with (
        log.work("jobs", group="g", backoff=600) as jobs,
        log.work("jobs", group="h", backoff=600) as others,
        await anext(jobs),
    ):
        await asyncio.create_task(fail_in_task(await anext(jobs)))
        await asyncio.to_thread(fail, await anext(jobs))
        fail(await anext(others))
    assert (await failed(log), await failed(log, "h")) == ([1, 2], [0])


async def test_job_is_outermost_once_the_earlier_ones_have_ended(log: AsyncClient) -> None:
    async with log.work("jobs", group="g", backoff=600) as jobs:
        first = (await anext(jobs)).__enter__()
        with await anext(jobs):
            await asyncio.to_thread(first.__exit__, None, None, None)
            raise ValueError("no")
        with await anext(jobs) as entered_twice:
            fail(entered_twice)
    assert await failed(log) == [1, 2]


async def test_each_dead_letter_logs_one_error(
    log: AsyncClient, caplog: pytest.LogCaptureFixture
) -> None:
    await log.produce("jobs", "d")
    error = ValueError("no")
    async with log.work(
        "jobs", group="g", attempts=2, dead_letters="dead", backoff=0, until_empty=True
    ) as jobs:
        async for job in jobs:
            async with job:
                match job.record.value, job.attempt:
                    case b"b", _:
                        job.retry(reason=error)
                    case b"c", _:
                        job.reject(error)
                    case b"d", 2:
                        await jobs.transact(job, [])
                        raise error
                    case _:
                        raise error
    errors = [each for each in caplog.records if each.levelno == logging.ERROR]
    assert sorted((each.offset, each.attempt) for each in errors) == [(0, 2), (1, 2), (2, 1)]
    assert all(each.exc_info[1] is error for each in errors)
    assert len(await log.read("dead")) == 3


async def test_warning_of_a_waiting_job_names_pools(
    log: AsyncClient, caplog: pytest.LogCaptureFixture
) -> None:
    async with log.work("jobs", group="g") as jobs:
        await anext(jobs)
        await anext(jobs)
        await until(lambda: "thread pool" in caplog.text)
    assert "jobs.run(" in caplog.text
