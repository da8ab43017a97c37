"""The largest lag and the numbers of jobs of all groups, for metrics."""

from __future__ import annotations

import asyncio
import math
from collections import defaultdict
from collections.abc import Iterator, Mapping, Set
from dataclasses import dataclass, field
from typing import Final, Protocol

from ..engine.health.clocks import Clocks
from ..model.open_jobs import JobCounts
from ..runtime import clock
from ..runtime.steps import next_step
from ..state.machine import StateMachine

STEP_ROWS: Final = 10_000
"""Number of positions and jobs after which a step ends."""
_TABLE_ROWS: Final = 10
"""Cost of a queue or a stream besides its rows, in rows."""
_UNCACHED_STEPS: Final = 5
_CACHED_S_PER_STEP: Final = 0.5
"""Time for which totals are reused, for each step beyond `_UNCACHED_STEPS` that they took."""


class Census(Protocol):
    """Further work that shares the pass. Its methods yield their number of rows."""

    def add_groups(self, position_name: str, workers: Mapping[str, Set[str]]) -> Iterator[int]: ...

    def add_streams(self) -> Iterator[int]: ...


@dataclass(slots=True)
class GroupTotals:
    lag_max: int = 0
    """Largest lag of any group in any stream, in records."""
    jobs: JobCounts = field(default_factory=lambda: JobCounts(0, 0, 0, 0))
    """Unfinished jobs of all groups, by state."""

    def add_jobs(self, counts: JobCounts) -> None:
        self.jobs = JobCounts(
            self.jobs.free + counts.free,
            self.jobs.taken + counts.taken,
            self.jobs.delayed + counts.delayed,
            self.jobs.blocked + counts.blocked,
        )


class GroupCounter:
    """Counts the totals in steps, for one caller at a time, and caches those of large tables."""

    def __init__(self, machine: StateMachine, clocks: Clocks) -> None:
        self._machine = machine
        self._clocks = clocks
        self._counting = asyncio.Lock()
        self._totals = GroupTotals()
        self._cached_s = 0.0
        self._valid_until = -math.inf
        self.step_count = 0
        """Number of steps that the last pass took."""

    async def totals(self, census: Census | None = None) -> GroupTotals:
        """Return the totals. With a `census`, count them now, and fill it in the same pass."""
        async with self._counting:
            if census is not None or clock.now() >= self._valid_until:
                await self._count(census)
            return self._totals

    async def _count(self, census: Census | None) -> None:
        totals = GroupTotals()
        now = self._machine.groups.now(self._clocks.log_ms())
        step_rows = step_count = 0
        for rows in add_up(self._machine, now, totals, census):
            step_rows += _TABLE_ROWS + rows
            if step_rows >= STEP_ROWS:
                step_rows = 0
                step_count += 1
                await next_step()
        self._totals = totals
        self.step_count = step_count
        if census is None:  # a census must not make the totals older
            self._cached_s = _CACHED_S_PER_STEP * (step_count - _UNCACHED_STEPS)
        self._valid_until = clock.now() + self._cached_s


def add_up(
    machine: StateMachine, now: int, totals: GroupTotals, census: Census | None = None
) -> Iterator[int]:
    """Add each queue and each stream's positions to `totals`, yielding its number of rows.

    `now` is the groups' time. The state may change wherever this yields.
    """
    jobs, positions = machine.groups.jobs, machine.groups.position_table
    worker_groups = defaultdict[str, set[str]](set)
    for group, name in jobs.queue_keys():
        queue = jobs.find(group, name)
        stream = machine.streams.get(name)
        if queue is not None and stream is not None:
            worker_groups[name].add(group)
            totals.add_jobs(queue.counts(now))
            totals.lag_max = max(totals.lag_max, queue.lag(stream.next_offset, now))
            yield len(queue.open)
    for name in list(positions.streams()):
        stream = machine.streams.get(name)  # None for a pattern, whose lag is not in records
        if stream is not None:
            lowest = positions.lowest_offset(name, worker_groups.get(name, ()))
            if lowest is not None:
                totals.lag_max = max(totals.lag_max, stream.next_offset - lowest)
        yield positions.count_in(name)
        if census is not None:
            yield from census.add_groups(name, worker_groups)
    if census is not None:
        yield from census.add_streams()
