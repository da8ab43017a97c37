"""Short jobs are batched to share one switch to a worker thread."""

from __future__ import annotations

import asyncio
from unittest.mock import Mock

from cute_logger.replication.runtime.job_batcher import JobBatcher
from cute_logger.replication.runtime.runtime import FinishedFuture, WorkerThread


async def test_the_first_job_starts_at_once_and_later_ones_share_a_switch() -> None:
    runtime = Mock()
    together = JobBatcher(runtime, WorkerThread.STREAMS)
    tasks = [asyncio.create_task(together.run(lambda n=n: 6 // n)) for n in (1, 2, 0, 3)]
    await asyncio.sleep(0)
    for switches in (1, 2):
        assert runtime.run.call_count == switches
        _, job, ended = runtime.run.call_args.args
        ended(FinishedFuture.of(job))
    six, three, error, two = await asyncio.gather(*tasks, return_exceptions=True)
    assert (six, three, type(error), two) == (6, 3, ZeroDivisionError, 2)
    assert runtime.run.call_count == 2
