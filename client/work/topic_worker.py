"""A worker on all partitions of a topic, with the group's ordinary job queue in each.

It has one queue of fetched jobs, as any worker does; only its requests go to many partitions. A
partition that may have jobs is *due*. When the loops need jobs, a *round* asks the due partitions
that were served least recently, without waiting. An empty response ends that state, until a long
poll or the listing of positions (`client/api/topic.py`) shows jobs again.
"""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Callable, Sequence
from contextlib import suppress
from heapq import nsmallest
from math import ceil
from time import monotonic
from typing import Any, NoReturn

from msgspec.structs import replace

from ..api.jobs import JobCalls
from ..api.topic import WATCHED_MAX, Topic
from ..concurrency import REQUESTS_MAX, for_each, run_together
from ..errors import CuteError
from ..loggers import WarningLimit
from ..models.groups import GroupPosition
from ..partitions import no_partition_warning
from ..transport.retry import Backoff
from .exchange import Exchange, Report
from .job import Job
from .worker import Polled, Worker


class TopicWorker(Worker):
    """A `Worker` that takes jobs from the partitions in turn."""

    def __init__(
        self,
        log: JobCalls,
        topic: Topic,
        new_exchange: Callable[[str], Exchange],
        **options: Any,
    ) -> None:
        """`options` are those of `Worker`."""
        super().__init__(log, new_exchange(topic.name), topic.group, topic.name, **options)
        self._topic = topic
        self._new_exchange = new_exchange
        self._retry_warnings = WarningLimit()
        self._served_at: dict[str, float] = {}
        """For each joined partition, the time at which a loop last got one of its jobs."""
        self._due: dict[str, None] = {}
        self._log_starts: dict[str, int] = {}
        """The partitions' oldest offsets in the last listing."""
        self._idle: asyncio.Queue[str] = asyncio.Queue(WATCHED_MAX)
        """The watched partitions whose long polls are to be sent."""
        self._awaited: set[str] = set()
        """The partitions that are in `_idle`, or have a long poll in flight."""

    async def __aexit__(self, *error: Any) -> None:
        with no_partition_warning():
            await super().__aexit__(*error)

    async def _run(self) -> None:
        with no_partition_warning():
            await super()._run()

    def _take_ready(self) -> Job | None:
        # Beforehand: a signal handler that raised afterwards would lose the job.
        with suppress(IndexError):
            self._served_at[self._ready[0]._stream] = monotonic()
        return super()._take_ready()

    def _warn_of_retry(self, failure: CuteError) -> None:
        if self._retry_warnings.take():
            super()._warn_of_retry(failure)

    # ---- finding the partitions that have jobs

    async def _refresh_periodically(self) -> NoReturn:
        while True:
            try:
                await self._topic.refresh()
                added = [name for name in self._topic.partitions if name not in self._served_at]
                await for_each(added, self._join)
                is_listed = len(self._log_starts) == len(self._topic.partitions)
                if self._topic.unwatched or not is_listed:
                    self._find_due(await self._topic.positions())
            except CuteError as failure:
                await self._wait_or_raise(failure, 0.0)
            await self._exchange.pause(self._topic.refresh_s)

    async def _join(self, partition: str) -> None:
        """Give the group a position in `partition`, so that listings and metrics include it."""
        if partition not in self._exchanges:
            self._exchanges[partition] = self._new_exchange(partition)
        await self._send(partition)
        self._served_at[partition] = 0.0
        self._wanted.set()

    def _find_due(self, positions: dict[str, GroupPosition]) -> None:
        for name in self._topic.partitions:
            position = positions.get(name)
            start = 0 if position is None else position.log_start_offset
            # Only a request to the partition gets the report of jobs that a trim has removed.
            is_trimmed = start > self._log_starts.get(name, start)
            self._log_starts[name] = start
            if position is None or position.lag or is_trimmed:
                self._mark_due(name)
        self._wanted.set()

    def _mark_due(self, partition: str) -> None:
        if partition in self._served_at and partition not in self._awaited:
            self._due[partition] = None
            self._wanted.set()

    # ---- taking jobs

    async def _fetch_jobs(self) -> None:
        long_polls = [self._send_long_polls() for _ in range(WATCHED_MAX)]
        await run_together([self._refresh_periodically(), self._send_rounds(), *long_polls])

    async def _send_rounds(self) -> NoReturn:
        backoff, failures = Backoff(), 0
        while True:
            self._wanted.clear()
            if count := self._free_slots():
                self._watch_idle_partitions()
            if not (count and self._due):
                await self._wanted.wait()
                continue
            try:
                await self._send_round(count)
                failures = 0
            except CuteError as failure:
                await self._pause_after_failed_poll(failure, backoff.pause_s(failures))
                failures += 1

    async def _send_round(self, count: int) -> None:
        """Ask the next due partitions for about `count` jobs in all."""
        prefetched = {job._stream for job in [*self._ready]}
        names = nsmallest(
            min(count, REQUESTS_MAX),
            self._due,
            key=lambda name: (name in prefetched, self._served_at[name]),
        )
        share = ceil(count / len(names))
        responses: dict[str, Polled] = {}

        async def poll(name: str) -> None:
            del self._due[name]
            polled = responses[name] = await self._poll(name, share, waits=False)
            self._starting.update(polled.jobs)  # their leases are renewed while the round lasts
            if polled.jobs:
                self._mark_due(name)

        try:
            await for_each(names, poll)
        except CuteError:
            await self._accept_round(names, responses)
            raise
        self._may_be_more = any(len(each.jobs) == share for each in responses.values())
        await self._accept_round(names, responses)

    async def _accept_round(self, names: list[str], responses: dict[str, Polled]) -> None:
        """Queue the jobs in the order of `names`, or the quickest response would always win."""
        for name in names:
            if (polled := responses.get(name)) is None:
                self._mark_due(name)
            else:
                self._starting.difference_update(polled.jobs)
                await self._accept(polled)

    def _watch_idle_partitions(self) -> None:
        for name in self._topic.watched:
            is_listed = name in self._served_at and name in self._log_starts
            if is_listed and name not in self._due and name not in self._awaited:
                self._awaited.add(name)
                self._idle.put_nowait(name)

    async def _send_long_polls(self) -> NoReturn:
        backoff, failures = Backoff(), 0
        while True:
            name, has_jobs = await self._idle.get(), False
            try:
                polled = await self._poll(name, 1)
                await self._accept(polled)
                has_jobs, failures = bool(polled.jobs), 0
            except CuteError as failure:
                await self._pause_after_failed_poll(failure, backoff.pause_s(failures))
                failures += 1
            self._awaited.remove(name)
            if has_jobs:
                self._mark_due(name)
            self._wanted.set()

    async def _accept(self, polled: Polled) -> None:
        for job in polled.jobs:
            job.record = replace(job.record, stream=job._stream)
        # No job may overtake another partition's suspects, or run beside a last attempt.
        polled.must_queue |= self._suspects.are_there
        await super()._accept(polled)

    def _is_prefetch(self, take: int) -> bool:
        return True  # a job of another partition may arrive first

    # ---- reports

    async def _send_reports(self, kept: Sequence[Job] = (), timeout_s: float = 0.0) -> None:
        renewed = _by_partition(kept)
        ended = _by_partition([job for job, _ in [*self._ended]])
        abandoned = [name for name, polls in self._abandoned.items() if polls]

        async def send(name: str) -> None:
            await self._send(name, kept=renewed.get(name, ()), timeout_s=timeout_s)
            if name in ended:
                self._mark_due(name)  # the next jobs of their keys are free now

        await for_each(dict.fromkeys([*renewed, *ended, *abandoned]), send)

    def _drain_ended(self, stream: str) -> list[tuple[Job, Report]]:
        ended = super()._drain_ended(stream)
        self._ended.extendleft(reversed([end for end in ended if end[0]._stream != stream]))
        return [end for end in ended if end[0]._stream == stream]

    async def _report_started(self, jobs: list[Job]) -> list[Job]:
        self._starting.update(jobs)
        # A crash must not be blamed on a job of another partition that has ended.
        while not await self._send_pending():
            pass
        started = []
        for own in _by_partition(jobs).values():
            started += await super()._report_started(own)
        return started

    async def _fetch_positions(self) -> list[GroupPosition | None]:
        positions = await self._topic.positions("linearizable")
        await self._topic.refresh()
        self._find_due(positions)
        joined = {name: positions.get(name) for name in self._served_at}
        return [joined.get(name) for name in self._topic.partitions]


def _by_partition(jobs: Sequence[Job]) -> dict[str, list[Job]]:
    found = defaultdict(list)
    for job in jobs:
        found[job._stream].append(job)
    return found
