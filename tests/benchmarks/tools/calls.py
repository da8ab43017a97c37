"""Call patterns that benchmarks share: bulk appends, a fixed rate, and sequential calls."""

from __future__ import annotations

import asyncio
import itertools
import os
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Mapping, Sequence
from contextlib import asynccontextmanager
from functools import partial

from benchmarks.tools.processes import MIB
from benchmarks.tools.trial import Trial
from cute_logger.client import AsyncClient, Record

Call = Callable[[], Awaitable[object]]
BATCH_RECORDS = 1000
IN_FLIGHT = 4
PROBE = "probe"
"""The stream that `probe` appends to."""


async def send(log: AsyncClient, stream: str, mib: int, record_bytes: int) -> float:
    """Append `mib` MiB of random bytes with a producer; return MB per second."""
    began = time.monotonic()
    async with log.producer(stream) as producer:
        for _ in range(mib * MIB // record_bytes):
            await producer.send(os.urandom(record_bytes))
    return mib * MIB / 1e6 / (time.monotonic() - began)


async def fill(
    log: AsyncClient, stream: str, numbers: Iterable[int], record: Callable[[int], Record]
) -> float:
    """Append a record for each number, with several batches in flight;
    return records per second."""
    left, count, began = iter(numbers), 0, time.monotonic()

    async def produce() -> None:
        nonlocal count
        while batch := [*map(record, itertools.islice(left, BATCH_RECORDS))]:
            await log.produce(stream, batch)
            count += len(batch)

    await asyncio.gather(*(produce() for _ in range(IN_FLIGHT)))
    return count / (time.monotonic() - began)


def latencies(seconds: Sequence[float]) -> dict[str, float]:
    """Return the count, percentiles and maximum of these times, as columns of a report."""
    ordered = sorted(seconds) or [0.0]
    shares = {"p50 ms": 0.5, "p99": 0.99, "p99.9": 0.999}
    cuts = {name: 1000 * ordered[int(len(ordered) * share)] for name, share in shares.items()}
    return {"calls": len(seconds), **cuts, "max": 1000 * ordered[-1]}


async def timed(call: Call, count: int) -> dict[str, float]:
    """Make the call `count` times, after a tenth as many to warm up; return the latencies."""
    taken = []
    for _ in range(count // 10 + count):
        began = time.perf_counter()
        await call()
        taken.append(time.perf_counter() - began)
    return latencies(taken[-count:])


async def probe(log: AsyncClient) -> Call:
    """Create the stream `PROBE`; return a call that appends 1 KB to it."""
    await log.create_stream(PROBE)
    return partial(log.produce, PROBE, os.urandom(1000))


@asynccontextmanager
async def paced(
    trial: Trial, calls: Mapping[str, tuple[Call, float]], quiet_s: float
) -> AsyncIterator[None]:
    """Run background calls at fixed rates, and record their latencies before and during the block.

    `calls` maps a name to a call and its rate per second. Each call is timed from its scheduled
    start, so a stall counts for all calls that it delays. The first failure ends the benchmark.
    """
    taken: dict[str, list[float]] = {name: [] for name in calls}

    async def one(name: str, call: Call, due: float) -> None:
        await call()
        taken[name].append(time.monotonic() - due)

    async def pace(name: str, call: Call, rate: float) -> None:
        for due in itertools.count(time.monotonic(), 1 / rate):
            await asyncio.sleep(due - time.monotonic())
            group.create_task(one(name, call, due))

    def take(when: str | None) -> None:
        for name, seconds in taken.items():
            if when:
                trial.note(f"{name} {when}", latencies(seconds))
            seconds.clear()

    await asyncio.to_thread(os.sync)  # what was filled is not written back meanwhile
    async with asyncio.TaskGroup() as group:
        pacing = [group.create_task(pace(name, *each)) for name, each in calls.items()]
        for when in (None, "before"):  # at first to warm up
            await asyncio.sleep(quiet_s)
            take(when)
        yield
        for task in pacing:
            task.cancel()
    take("meanwhile")
