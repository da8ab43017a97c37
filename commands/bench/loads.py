"""The load generators that run in a benchmark worker. All workers start at the same time.

    start ── warm-up ──> begin ── measured ──> end

Times are of the monotonic clock, which all processes of a machine share. What is acknowledged or
delivered in `[begin, end)` counts; at a fixed rate, what was *due* in it, however late it came.
"""

from __future__ import annotations

import asyncio
import os
import struct
import time
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import AsyncExitStack, aclosing
from dataclasses import dataclass
from itertools import cycle, islice

from .case import DUE_BYTES, Assignment, Kind
from .results import WorkerResult
from .target import Sender, Target

POOL_BYTES = 4 * 1024 * 1024
IN_FLIGHT_MAX = 4096
"""Limit of appends in flight at a fixed rate; further ones start late, which adds to latency."""
GRACE_S = 30.0
"""Extra time after the measurement window for which tail readers wait for outstanding records."""

_DUE = struct.Struct("<d")

OpenTarget = Callable[[Sequence[str], Assignment], Target]


@dataclass(frozen=True, slots=True)
class Window:
    start: float
    begin: float
    end: float

    def has(self, moment: float) -> bool:
        return self.begin <= moment < self.end


def random_values(value_bytes: int) -> Iterator[bytes]:
    """Yield random values endlessly, cycling through a pool of at most 4 MiB."""
    count = max(1, min(1024, POOL_BYTES // value_bytes))
    return cycle([os.urandom(value_bytes) for _ in range(count)])


def due_times(start: float, rate: float, count: int) -> Iterator[float]:
    """Yield the scheduled times of `count` appends at `rate` per second, without drift."""
    return (start + i / rate for i in range(count))


async def run_assignment(
    assignment: Assignment, open_target: OpenTarget, started: Callable[[], Awaitable[float]]
) -> WorkerResult:
    """Open the clients, wait for the workers' common start time, run the assignment, and return its
    results.
    """
    share = WorkerResult()
    targets = _open_targets(assignment, open_target)
    try:
        start = await started()
        begin = start + assignment.case.warm_up_s
        window = Window(start, begin, begin + assignment.case.seconds)
        cpu_s = time.process_time()
        await asyncio.sleep(start - time.monotonic())
        await _Load(assignment, window, share).run(targets)
        share.seconds = time.monotonic() - start
        share.cpu_s = time.process_time() - cpu_s
    finally:
        for target in targets:
            await target.close()
    return share


def _open_targets(assignment: Assignment, open_target: OpenTarget) -> list[Target]:
    """Open the worker's clients: one shared by all producers, or one per reader, as real
    applications would.
    """
    if assignment.role == "produce":
        return [open_target(assignment.servers, assignment)]
    servers = assignment.servers
    firsts = (i % len(servers) for i in range(len(assignment.streams)))
    return [open_target([*servers[i:], *servers[:i]], assignment) for i in firsts]


class _Load:
    """Runs the producers or readers of one assignment.

    Owns their tasks and records their results in `share`. Every record counts towards the total,
    but latency is sampled only inside the measurement window. Paced loads measure from the
    scheduled time, so a stall cannot hide latency.
    """

    def __init__(self, assignment: Assignment, window: Window, share: WorkerResult) -> None:
        self._assignment = assignment
        self._case = assignment.case
        self._window = window
        self._share = share

    async def run(self, targets: list[Target]) -> None:
        kind, streams = self._assignment.kind, self._assignment.streams
        if self._assignment.role == "read":
            read = self._follow if kind is Kind.TAIL else self._catch_up
            await asyncio.gather(*(read(*each) for each in zip(targets, streams, strict=True)))
        elif kind is Kind.TAIL:
            await self._produce_for_tail(targets[0])
        elif kind is Kind.FIXED_RATE:
            await self._append_at_rate(targets[0])
        else:
            produce = (
                self._append_sequentially if kind is Kind.ONE_IN_FLIGHT else self._send_pipelined
            )
            await asyncio.gather(*(produce(targets[0], stream) for stream in streams))

    async def _append_sequentially(self, target: Target, stream: str) -> None:
        values = random_values(self._case.value_bytes)
        while (sent_at := time.monotonic()) < self._window.end:
            await self._append(target, stream, next(values), sent_at)

    async def _append(self, target: Target, stream: str, value: bytes, since: float) -> None:
        """Append one value, and record its latency from the time `since`. It is included in the
        results only if `since` is in the measurement window.
        """
        try:
            await target.append(stream, value)
        except Exception as failure:  # whatever the client of the system under test raises
            self._share.fail(failure)
            await asyncio.sleep(0.01)
            return
        self._count_records(1, since, time.monotonic() - since)

    def _count_records(self, records: int, at: float, latency_s: float) -> None:
        """Add records to the total, and to the results if `at` is in the measurement window."""
        self._share.total += records
        if self._window.has(at):
            self._share.records += records
            self._share.latencies.add(latency_s)

    async def _send_pipelined(self, target: Target, stream: str) -> None:
        """Send values as fast as possible until the measurement window ends or, if the assignment
        sets `records`, until that many are sent.
        """
        values = random_values(self._case.value_bytes)
        step = target.values_per_send(self._case.value_bytes)
        sent, wanted = 0, self._assignment.records
        async with target.sender(stream) as sender:
            while sent < wanted if wanted else time.monotonic() < self._window.end:
                count = min(step, wanted - sent) if wanted else step
                await self._send(sender, [*islice(values, count)])
                sent += count

    async def _send(self, sender: Sender, values: list[bytes], due: float | None = None) -> None:
        """Send values and record their latency on acknowledgement.

        They are included in the results if the acknowledgement, or the scheduled time `due` if
        given, falls in the measurement window.
        """
        since = time.monotonic() if due is None else due

        def on_ack(failure: BaseException | None) -> None:
            if failure is not None:
                self._share.fail(failure, len(values))
                return
            now = time.monotonic()
            self._count_records(len(values), now if due is None else due, now - since)

        await sender.send(values, on_ack)

    async def _append_at_rate(self, target: Target) -> None:
        """Append at fixed times, whether or not earlier appends are done."""
        values = random_values(self._case.value_bytes)
        window, rate, streams = self._window, self._assignment.rate, self._assignment.streams
        under_way = asyncio.Semaphore(IN_FLIGHT_MAX)
        tasks: set[asyncio.Task[None]] = set()

        def on_done(task: asyncio.Task[None]) -> None:
            tasks.discard(task)
            under_way.release()

        count = round(rate * (window.end - window.start))
        for due, stream in zip(due_times(window.start, rate, count), cycle(streams)):
            await _sleep_until(due)
            await under_way.acquire()
            task = asyncio.create_task(self._append(target, stream, next(values), due))
            tasks.add(task)
            task.add_done_callback(on_done)
        await asyncio.gather(*tasks)

    async def _produce_for_tail(self, target: Target) -> None:
        """Produce the records of the tail case on a fixed schedule, each stamped with its scheduled
        time.
        """
        values, streams = random_values(self._case.value_bytes), self._assignment.streams
        count = self._case.paced_per_stream * len(streams)  # what the readers wait for
        times = due_times(self._window.start, self._assignment.rate, count)
        async with AsyncExitStack() as stack:
            senders = [await stack.enter_async_context(target.sender(each)) for each in streams]
            for due, sender in zip(times, cycle(senders)):
                await _sleep_until(due)
                await self._send(sender, [with_send_time(next(values), due)], due)

    async def _follow(self, target: Target, stream: str) -> None:
        """Tail a stream and record delivery latencies, until all expected records have arrived."""
        missing = self._assignment.records
        try:
            async with (
                asyncio.timeout(self._window.end + GRACE_S - time.monotonic()),
                aclosing(target.follow(stream)) as arriving,
            ):
                async for values in arriving:
                    now = time.monotonic()
                    for value in values:
                        (due,) = _DUE.unpack_from(value)
                        self._count_records(1, due, now - due)
                    missing -= len(values)
                    if missing <= 0:
                        return
        except TimeoutError:
            late = TimeoutError(f"{missing} records of {stream} did not reach a reader")
            self._share.fail(late, missing)

    async def _catch_up(self, target: Target, stream: str) -> None:
        count, wanted = 0, self._assignment.records
        async with aclosing(target.read(stream, wanted)) as pages:
            async for values in pages:
                count += len(values)
        self._share.records += count
        self._share.total += count
        if count != wanted:
            self._share.fail(ValueError(f"{stream}: {count} of {wanted} records read"))


async def _sleep_until(due: float) -> None:
    if (early := due - time.monotonic()) > 0:
        await asyncio.sleep(early)


def with_send_time(value: bytes, due: float) -> bytes:
    """Return `value` with its first eight bytes replaced by the scheduled send time `due`."""
    return _DUE.pack(due) + value[DUE_BYTES:]
