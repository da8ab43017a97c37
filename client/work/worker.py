"""A worker: it takes jobs from a stream that a group shares, and reports their outcomes."""

from __future__ import annotations

import asyncio
import logging
from collections import deque
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import asdict
from time import monotonic
from types import TracebackType
from typing import Self, TypeVar

from ...common.removed_jobs import BEFORE_FIRST_WORKER, RemovedJobs
from ..api.groups import GroupCalls
from ..errors import ClientUnusable, CuteError, Gap
from ..models.groups import TxAppend, TxJob, TxReceipt
from ..transport.retry import Backoff
from ..uptime import uptime_s
from .exchange import Exchange, Said, Taken
from .job import Job
from .suspects import Suspects

_log = logging.getLogger(__name__)

POLL_S = 5.0
"""Longest long poll for jobs; it must be short compared with a job's lease."""
GATHER_S = 0.01
"""Time for which outcomes are collected into one report."""
AHEAD_MAX = 1_000
IDLE_S = 1.0
"""Time after which prefetched jobs that no loop has taken are given back."""
LEAVING_S = 10.0
"""Time limit of the last report, when the block is left."""
GAPS_MAX = 100
"""Maximum number of gaps that wait for a loop to raise them; older ones are only logged."""

T = TypeVar("T")


class Worker:
    """One of the workers that share a stream: each record is a job of one worker at a time.

    Loop over it for its jobs; several tasks or threads may do so at once. It prefetches as many
    jobs as it finishes in a moment, and renews their leases. If it crashes, or loses contact with
    the cluster for longer than `ttl`, other workers get its jobs, so a job may be done twice.
    Records with the same key are delivered in order, one at a time. A job that ends after the
    worker's block raises ClientUnusable, and is redelivered.

    The loop raises LeaseLost while a consumer of the group holds the stream's lease, UnknownStream
    (also for the stream of dead letters), and every other refusal that is not retryable. With
    `on_gap="raise"` it raises Gap when unfinished jobs were removed; the worker remains usable.
    """

    def __init__(
        self,
        log: GroupCalls,
        exchange: Exchange,
        group: str,
        stream: str,
        ttl_s: float,
        attempts: int | None = None,
        *,
        raises_gaps: bool = False,
    ) -> None:
        self._log = log
        self._exchange = exchange
        self._group = group
        self._stream = stream
        self._ttl_s = ttl_s
        self._attempts = attempts
        """Number of attempts after which a record becomes a dead letter."""
        self._raises_gaps = raises_gaps
        self._gaps: deque[Gap] = deque(maxlen=GAPS_MAX)
        self._ready: deque[Job] = deque()
        self._held: dict[Job, None] = {}
        """All jobs whose outcome has not been reported."""
        self._ended: deque[tuple[Job, Said]] = deque()
        self._suspects = Suspects(
            attempts,
            lambda: 0 if self._ready else self._fetching,
            lambda: self._held.keys(),
            self._ended,
            self._say_begun,
            self._hand_out,
        )
        self._ahead = 1
        """Number of jobs to keep prefetched."""
        self._may_be_more = False
        """True if the last response had as many jobs as were asked for."""
        self._fetching = 0
        """Number of loops that wait for a job."""
        self._loop: asyncio.AbstractEventLoop
        self._has_left = False
        """True once the block is left: no later outcome is reported."""
        self._is_told = False
        """True while a call of `_look` is scheduled."""
        self._wanted = asyncio.Event()
        self._arrived = asyncio.Event()
        self._news = asyncio.Event()
        self._running: asyncio.Task[None] | None = None
        """The background task, which ends only by failing."""
        self.is_stopped = False
        """True once `stop` was called."""

    async def __aenter__(self) -> Self:
        self._loop = asyncio.get_running_loop()
        self._running = self._loop.create_task(self._run())
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        self.stop()
        assert self._running is not None
        self._running.cancel()
        await asyncio.gather(self._running, return_exceptions=True)
        self._give_back([job for job in self._held if not job.is_begun])
        self._has_left = True
        try:
            if self._ended:
                await self._say(timeout_s=LEAVING_S)
        except CuteError as failure:
            if error is None:
                raise
            error.add_note(f"Also failed to report the last jobs' outcomes: {failure}")

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> Job:
        while (job := self.take()) is None:
            if not await self.fetch():
                raise StopAsyncIteration
        return job

    def stop(self) -> None:
        """End the loops when they ask for the next job, or while they wait for one."""
        self.is_stopped = True
        self._arrived.set()

    async def transact(
        self, job: Job, appends: Sequence[TxAppend], *, timeout: float | None = None
    ) -> TxReceipt:
        """Append the results of a job and mark it as done, atomically and exactly once.

        After OutcomeUnknown the same call may be retried. Raises LeaseLost if another worker has
        the job, and otherwise as the client's `transact` does.
        """
        assert job.record.offset is not None
        done = TxJob(self._group, self._stream, job.record.offset, job.lease)
        key = f"job-{job.lease}-{self._stream}-{done.offset}"
        receipt = await self._log.transact(
            appends, jobs=[done], idempotency_key=key, timeout=timeout
        )
        self._held.pop(job, None)
        job.is_noted = True
        self._suspects.look()
        return receipt

    # ---- any thread

    def take(self) -> Job | None:
        """Return a job if one is ready, else None. Raises Gap, or the worker's fatal error."""
        if self.is_stopped:
            return None
        if self._running is None:
            raise ClientUnusable("use a worker as a context manager: with log.work(…) as jobs")
        if self._running.done():
            self._running.result()
        if self._gaps:
            with suppress(IndexError):  # another thread has raised it
                raise self._gaps.popleft()
        with suppress(IndexError):
            while True:
                job = self._ready.popleft()
                if uptime_s() < job.ends_at:
                    if 2 * len(self._ready) <= self._ahead:
                        self._tell()
                    return job
                # This process slept, or lost the cluster: another worker may have it.
                self._end(job, job.said("returned"))
        return None

    def _end(self, job: Job, said: Said) -> None:
        if job not in self._held:
            return  # `transact` has reported it
        end = (job, said)
        self._ended.append(end)
        if not self._has_left:
            self._tell()
        elif said.kind == "done":
            with suppress(ValueError):  # it went with the last report
                self._ended.remove(end)
                raise ClientUnusable(
                    f"the job at offset {said.offset} outlived its worker: it will be redelivered"
                )

    def _tell(self) -> None:
        """Schedule `_look` on the event loop."""
        if not self._is_told:
            self._is_told = True
            try:
                self._loop.call_soon_threadsafe(self._look)
            except RuntimeError as error:
                self._is_told = False
                raise ClientUnusable(
                    "the client is closed: its last jobs will be redelivered"
                ) from error

    # ---- the event loop

    def _look(self) -> None:
        self._is_told = False
        self._suspects.look()
        if self._ended:
            self._news.set()
        if self._room():
            self._wanted.set()

    async def fetch(self) -> bool:
        """Wait until a job or a gap is ready; return False once the worker is stopped."""
        if self._may_be_more:
            self._may_be_more = False
            self._ahead = min(2 * self._ahead, AHEAD_MAX)
        running = self._running
        assert running is not None
        self._fetching += 1
        self._wanted.set()
        self._suspects.look()
        try:
            while not (self._ready or self._gaps or self.is_stopped or running.done()):
                self._arrived.clear()
                await self._arrived.wait()
        finally:
            self._fetching -= 1
        return not self.is_stopped

    async def _run(self) -> None:
        """Run the background tasks until one fails."""
        works = (
            self._take_on(),
            self._suspects.run(self._wanted.set),
            self._report(),
            self._keep(),
        )
        tasks = [self._loop.create_task(work) for work in works]
        try:
            await asyncio.gather(*tasks)
        finally:
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)
            self._loop.call_soon(self._arrived.set)  # deferred: `fetch` must see the task done

    def _room(self) -> int:
        """Return the number of jobs to ask for."""
        if self.is_stopped or self._suspects.are_there:
            return 0
        if self._exchange.knows_ahead is None:
            return min(self._fetching, 1)
        missing = self._ahead - len(self._ready)
        if self._fetching and not self._ready:
            return max(missing, self._fetching)
        return missing if 1 < self._ahead <= 2 * missing else 0

    async def _take_on(self) -> None:
        """Fetch jobs whenever there is room for them."""
        backoff, failures = Backoff(), 0
        while True:
            count = self._room()
            if not count:
                self._wanted.clear()
                await self._wanted.wait()
                continue
            ends_at = uptime_s() + self._ttl_s
            try:
                taken = await self._say(take=count)
                failures = 0
            except CuteError as failure:
                await self._wait_or_raise(failure, backoff.pause_s(failures))
                failures += 1
                continue
            jobs = [
                Job(record, attempt, taken.lease, ends_at, self._end, stream=self._stream)
                for attempt, record in taken.jobs
            ]
            for job in jobs:
                job.is_suspect = job.record.offset in taken.suspects
            self._held.update(dict.fromkeys(jobs))
            self._may_be_more = len(jobs) == count
            if taken.suspects:
                self._suspects.add(jobs)
            elif jobs:
                self._hand_out(jobs)

    def _hand_out(self, jobs: list[Job]) -> None:
        self._ready.extend(jobs)
        self._arrived.set()

    async def _say_begun(self, jobs: list[Job]) -> list[Job]:
        """Report `jobs` as begun; return those that no other worker has taken."""
        while True:
            try:
                lost = (await self._say(begun=jobs)).lost
            except CuteError as failure:
                await self._wait_or_raise(failure, GATHER_S)
                continue
            for job in jobs:
                if job.record.offset in lost:
                    self._held.pop(job, None)
            return [job for job in jobs if job.record.offset not in lost]

    async def _report(self) -> None:
        """Report outcomes that were not sent with a request for more jobs."""
        while True:
            await self._news.wait()
            await asyncio.sleep(GATHER_S)
            self._news.clear()
            await self._say_on()

    async def _keep(self) -> None:
        """Renew leases in time, and give back prefetched jobs that others could do sooner."""
        keep_at = monotonic() + self._ttl_s / 3
        while True:
            await self._exchange.pause(min(IDLE_S, self._ttl_s / 3))
            self._suspects.look()
            now, waiting = monotonic(), [*self._ready, *self._suspects.waiting]
            if waiting and waiting[0].taken_at < now - IDLE_S:
                self._ahead, self._may_be_more = 1, False
                self._give_back(_emptied(self._ready) + _emptied(self._suspects.waiting))
                self._news.set()
            if now >= keep_at:
                keep_at = now + self._ttl_s / 3
                await self._say_on(keeps=True)

    def _give_back(self, jobs: list[Job]) -> None:
        self._ended.extend((job, job.said("returned")) for job in jobs)

    async def _say_on(self, *, keeps: bool = False) -> None:
        """Send the pending reports; after a failure they stay pending."""
        if not (self._ended or (keeps and self._held)):
            return
        try:
            await self._say(kept=self._kept() if keeps else [])
        except CuteError as failure:
            self._news.set()
            await self._wait_or_raise(failure, GATHER_S)

    async def _say(
        self,
        *,
        kept: Sequence[Job] = (),
        begun: Sequence[Job] = (),
        take: int = 0,
        timeout_s: float = 0.0,
    ) -> Taken:
        ended = _emptied(self._ended)
        for job, _ in ended:
            self._held.pop(job, None)
        said = [each for _, each in ended]
        said += [job.said("kept") for job in kept] + [job.said("begun") for job in begun]
        # A job for a waiting loop counts as begun at once, unless it has only one attempt or other
        # jobs are held: one of those might crash this process, and this job would be blamed.
        is_ahead = self._attempts == 1 or take > 1 or not self._fetching or bool(self._held)
        ends_at = uptime_s() + self._ttl_s
        wait_s = min(POLL_S, self._ttl_s / 3) if take else 0.0
        try:
            taken = await self._exchange.say(
                said, take=take, is_ahead=is_ahead, wait_s=wait_s, timeout_s=timeout_s
            )
        except BaseException:
            self._ended.extendleft(reversed(ended))
            raise
        for job, _ in ended:
            job.is_noted = True
        self._suspects.look()
        for job in kept:
            if job.record.offset not in taken.lost:
                job.ends_at = ends_at
        if taken.lost:
            _log.warning(
                "worker of group %s on stream %s lost jobs to other workers: offsets %s",
                self._group,
                self._stream,
                taken.lost,
                extra={"offsets": taken.lost},
            )
        for removed in taken.removed:
            self._report_removed(removed)
        return taken

    def _report_removed(self, removed: RemovedJobs) -> None:
        facts = asdict(removed)
        _log.warning("%s", removed, extra=facts)
        # As for a consumer, records from before the group existed are not a gap.
        if self._raises_gaps and removed.reason != BEFORE_FIRST_WORKER:
            self._gaps.append(Gap(removed.start, removed.end, facts=facts, detail=str(removed)))
            self._arrived.set()

    def _kept(self) -> list[Job]:
        """Return the jobs to renew. Forget expired ones that a loop took and never began."""
        now, waiting = uptime_s(), {*self._ready, *self._suspects.waiting}
        self._held = {job: None for job in self._held if job.is_begun or now < job.ends_at}
        return [job for job in self._held if job.is_begun or job in waiting]

    async def _wait_or_raise(self, failure: CuteError, pause_s: float) -> None:
        if not failure.retryable:
            raise failure
        _log.warning(
            "worker request of group %s on stream %s failed, retrying: %s",
            self._group,
            self._stream,
            failure.detail,
            extra={"error": failure.detail},
        )
        await asyncio.sleep(pause_s)


def _emptied(items: deque[T]) -> list[T]:
    """Take all items out, although other threads may add and take some meanwhile."""
    taken = []
    try:
        while True:
            taken.append(items.popleft())
    except IndexError:
        return taken
