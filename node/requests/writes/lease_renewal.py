"""The leader's renewal of the lease on jobs that it has assigned, but not sent yet."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from typing import Final

from cute_logger.replication.api.jobs import Jobs, only_report
from cute_logger.replication.model.types import LeasedJobs, TakenJobs, WorkerRequest

RENEWALS_PER_LEASE: Final = 4
INTERVAL_S_MIN: Final = 0.1


class LeaseRenewal:
    """Renews a lease until `stop`, so that a long wait for the records costs no attempt."""

    def __init__(self, jobs: Jobs, work: WorkerRequest, taken: TakenJobs) -> None:
        self._jobs = jobs
        self._work = work
        self._taken = taken
        self._schedule()

    def _schedule(self) -> None:
        interval_s = max(INTERVAL_S_MIN, self._work.ttl_ms / 1000 / RENEWALS_PER_LEASE)
        self._timer = asyncio.get_running_loop().call_later(interval_s, self._renew)

    def _renew(self) -> None:
        kept = LeasedJobs(self._taken.lease or 0, [offset for offset, _ in self._taken.jobs])
        self._jobs.submit_report(replace(only_report(self._work), kept=[kept]))
        self._schedule()

    def stop(self) -> None:
        self._timer.cancel()
