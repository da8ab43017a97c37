"""Benchmark loads against an in-memory log of known speed."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncGenerator, AsyncIterator, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass, field

import pytest

from cute_logger.commands.bench.case import Assignment, Case, Kind
from cute_logger.commands.bench.loads import due_times, run_assignment
from cute_logger.commands.bench.results import WorkerResult
from cute_logger.commands.bench.target import Acknowledged, Sender, Target


@dataclass
class MemoryLog:
    """An in-memory log whose first append takes `stall_s`."""

    stall_s: float = 0.0
    failure: Exception | None = None
    values: list[bytes] = field(default_factory=list)
    _door: asyncio.Lock = field(default_factory=asyncio.Lock)

    def values_per_send(self, value_bytes: int) -> int:
        return 10

    async def create(self, stream: str) -> None: ...

    async def remove(self, stream: str) -> None: ...

    async def append(self, stream: str, value: bytes) -> None:
        if self.failure is not None:
            raise self.failure
        await self._stall()
        self.values.append(value)

    async def _stall(self) -> None:
        async with self._door:
            stall_s, self.stall_s = self.stall_s, 0.0
            await asyncio.sleep(stall_s)

    @asynccontextmanager
    async def sender(self, stream: str) -> AsyncIterator[Sender]:
        yield self

    async def send(self, values: Sequence[bytes], acknowledged: Acknowledged) -> None:
        await asyncio.sleep(0.001)
        await self._stall()
        self.values += values
        acknowledged(self.failure)

    async def read(self, stream: str, count: int) -> AsyncGenerator[Sequence[bytes]]:
        yield self.values[:count]

    async def follow(self, stream: str) -> AsyncGenerator[Sequence[bytes]]:
        seen = 0
        while True:
            if seen < len(self.values):
                yield self.values[seen : (seen := len(self.values))]
            await asyncio.sleep(0.001)

    async def close(self) -> None: ...


async def play(
    log: MemoryLog,
    case: Case,
    role: str = "produce",
    records: int = 0,
    begins_at: float | None = None,
) -> WorkerResult:
    def open_target(servers: Sequence[str], job: Assignment) -> Target:
        return log

    async def started() -> float:
        return begins_at or time.monotonic()

    job = Assignment(case.kind, role, ["http://a"], ["s"], case, case.rate, records)
    return await run_assignment(job, open_target, started)


def test_due_times_do_not_drift() -> None:
    assert list(due_times(100.0, 4, 3)) == [100.0, 100.25, 100.5]


@pytest.mark.real
async def test_stall_counts_toward_every_append_due_during_it() -> None:
    """One append takes 0.2 s and 19 others wait for it,
    which makes twenty slow samples, not one."""
    case = Case(Kind.FIXED_RATE, value_bytes=10, rate=100, seconds=0.4, warm_up_s=0)
    share = await play(MemoryLog(stall_s=0.2), case)
    assert share.records == 40
    assert share.latencies.max_s >= 0.2
    assert share.latencies.percentile_s(75) > 0.05


@pytest.mark.real
async def test_warm_up_appends_are_not_measured() -> None:
    case = Case(Kind.FIXED_RATE, value_bytes=10, rate=200, seconds=0.1, warm_up_s=0.1)
    share = await play(MemoryLog(), case)
    assert (share.records, share.total) == (20, 40)


@pytest.mark.real
async def test_failures_are_counted_and_do_not_end_the_load() -> None:
    case = Case(Kind.ONE_IN_FLIGHT, value_bytes=10, seconds=0.5, warm_up_s=0)
    share = await play(MemoryLog(failure=OSError("no")), case)
    assert share.errors > 1
    assert (share.records, share.error) == (0, "OSError: no")


@pytest.mark.real
async def test_pipeline_counts_appends_acknowledged_in_time() -> None:
    log = MemoryLog()
    case = Case(Kind.PIPELINED, value_bytes=10, seconds=1, warm_up_s=0.05)
    share = await play(log, case)
    assert 0 < share.records < share.total == len(log.values)
    assert share.latencies.percentile_s(50) >= 0.001


@pytest.mark.real
async def test_fill_appends_exactly_the_requested_amount() -> None:
    log = MemoryLog()
    await play(log, Case(Kind.PIPELINED, value_bytes=10), records=25)
    assert len(log.values) == 25


@pytest.mark.real
async def test_a_reader_that_does_not_find_all_records_fails() -> None:
    case = Case(Kind.CATCH_UP, value_bytes=10)
    complete = await play(MemoryLog(values=[b"v"] * 7), case, "read", records=7)
    assert (complete.records, complete.errors) == (7, 0)
    short = await play(MemoryLog(values=[b"v"] * 6), case, "read", records=7)
    assert short.error == "ValueError: s: 6 of 7 records read"


@pytest.mark.real
async def test_tail_latency_runs_from_due_time_to_read() -> None:
    log = MemoryLog(stall_s=0.1)
    case = Case(Kind.TAIL, value_bytes=16, rate=100, seconds=0.3, warm_up_s=0)
    now = time.monotonic()
    reading = asyncio.create_task(play(log, case, "read", records=30, begins_at=now))
    produced, delivered = await play(log, case, begins_at=now), await reading
    assert produced.records == delivered.records == delivered.total == 30
    assert delivered.latencies.max_s >= 0.09
    assert {len(value) for value in log.values} == {16}
