"""Deliberate bugs in job queues."""

from __future__ import annotations

from typing import Any

import pytest

from cute_logger.replication.api.jobs import Jobs
from cute_logger.replication.state.jobs import JobTable, queue
from cute_logger.replication.state.jobs.queue import JobQueue, OpenJob
from cute_logger.testing.sim.engine.modes import Mode
from support.mutations.registry import mutation

WORKERS = Mode(
    "workers",
    {"kill_leader": 1, "transfer": 1},
    fault_every_s=2.0,
    think_s=0.05,
    appenders=1,
    readers=0,
    consumers=0,
    claimers=0,
    workers=6,
    duration_s=20.0,
    has_indexes=False,
    has_operator=False,
    varies=False,
)


@mutation("records of a key do not wait for each other", "JobQueue._add", WORKERS)
def _(patch: pytest.MonkeyPatch) -> None:
    original = JobQueue._add

    def add(self: JobQueue, offset: int, job: OpenJob) -> bool:
        return original(self, offset, OpenJob(0, job.free_at, job.attempts, job.lease, job.member))

    patch.setattr(JobQueue, "_add", add)


@mutation("who lost a record still says that it is done", "JobQueue.has", WORKERS)
def _(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(JobQueue, "has", lambda self, lease, offset: offset in self.open)


@mutation("a silent worker keeps its records for ever", "JobQueue._defer", WORKERS)
def _(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(JobQueue, "_defer", lambda self, free_at, offsets: None)


@mutation("open records are not in the checkpoint", "JobTable.dump", WORKERS)
def _(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(JobTable, "load", lambda self, rows: None)


@mutation("the leader leaves out a record", "Jobs._offer_rows", WORKERS)
def _(patch: pytest.MonkeyPatch) -> None:
    original = Jobs._offer_rows

    def look_into(self: Jobs, *what: Any) -> Any:
        records, end = original(self, *what)
        return records[1:] or records, end

    patch.setattr(Jobs, "_offer_rows", look_into)


@mutation("what a worker took ahead counts as tried", "_attempts_of", WORKERS)
def _(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(queue, "_attempts_of", lambda job: (job.attempts + 1, job.doubt))
