"""Watches the process's CPU limit, which can change in place, and the throttling that it causes.

A throttled leader looks slow within seconds, so the quota is read every second. That happens on the
event loop: under a quota, a thread would wait for the GIL after each of its system calls.
"""

from __future__ import annotations

import asyncio
import logging
import math
from collections import deque
from collections.abc import Mapping
from pathlib import Path
from typing import NamedTuple

from ...common.health.resources import THROTTLING_WINDOW_S
from ..model.metrics import Counters, CpuLimit, Throttling
from ..runtime import clock
from ..runtime.control_groups import KernelFiles
from ..runtime.system_cpu import CpuGroups, Periods, Quota, find_groups, read_quota
from .flush_times import HORIZONS_S
from .latencies import BUSY_SHARE
from .memory_watch import LIMIT_CHECK_S

logger = logging.getLogger(__name__)

FLUSH_CPU_S = 0.005
"""CPU time that a busy process uses during a flush, whose thread waits for the GIL repeatedly."""
OVERLAP_S = 1.5
"""Time by which throttling outlasts a horizon: the waits that it caused end later."""


class Sample(NamedTuple):
    """The periods between two readings, and the CPU time that this process used in them."""

    ended_at: float
    quota: Quota
    periods: Periods
    cpu_s: float

    @property
    def exhausted_s(self) -> float:
        """Length of the throttled periods; 0 unless this process can have used them up."""
        length_s = self.periods.throttled * self.quota.period_s
        is_own_work = self.cpu_s >= BUSY_SHARE * self.quota.cores * length_s
        return length_s if is_own_work and self.quota.cores < 1 else 0.0

    @property
    def stopped_s(self) -> float:
        """Time for which the quota can stop a flush: in one period, and as its work uses more."""
        cores, period_s = self.quota
        return (1 - cores) * (period_s + FLUSH_CPU_S / cores) if self.exhausted_s else 0.0


class CpuWatch:
    """Keeps the CPU figures of `Counters` current. It outlives a replica's engines."""

    def __init__(self, measures: Counters, root: Path = Path("/")) -> None:
        self._measures = measures
        self._root = root
        self._groups = CpuGroups((), {})
        self._in_flight: asyncio.Future[CpuGroups] | None = None
        self._find_at = 0.0
        self._texts: Mapping[Path, str] = {}
        self._totals: dict[Path, Periods] = {}
        """The kernel's counts for each group, when they were last read."""
        self._samples: deque[Sample] = deque()
        self._read_at = self._cpu_s = 0.0

    def start(self) -> None:
        """Find the control groups on this thread, and take the first reading."""
        self._adopt(find_groups(self._root, {}))
        self._read_at, self._cpu_s = clock.now(), clock.cpu_s()
        self._measure()

    def poll(self) -> None:
        """Take a reading, and look for new groups now and then; called every second."""
        if self._in_flight is None and clock.now() >= self._find_at:
            loop = asyncio.get_running_loop()
            texts = self._groups.texts
            self._in_flight = loop.run_in_executor(None, find_groups, self._root, texts)
        elif self._in_flight is not None and self._in_flight.done():
            self._adopt(self._in_flight.result())
        self._measure()

    def _adopt(self, groups: CpuGroups) -> None:
        self._groups = groups
        self._in_flight = None
        self._find_at = clock.now() + LIMIT_CHECK_S

    def _measure(self) -> None:
        files = KernelFiles(self._texts)
        quota, totals = read_quota(self._groups.folders, files)
        now, cpu_s = clock.now(), clock.cpu_s()
        if quota is not None:
            periods = self._new_periods(totals, int((now - self._read_at) / quota.period_s))
            self._samples.append(Sample(now, quota, periods, cpu_s - self._cpu_s))
            self._measures.cpu_periods += periods.active
            self._measures.cpu_throttled_periods += periods.throttled
        self._texts, self._read_at, self._cpu_s = files.texts, now, cpu_s
        while self._samples and self._samples[0].ended_at <= now - THROTTLING_WINDOW_S:
            self._samples.popleft()
        self._publish(quota)

    def _new_periods(self, totals: Mapping[Path, Periods], elapsed: int) -> Periods:
        """Return the periods since the last reading, of the group that was throttled most."""
        counts = []
        for folder, total in totals.items():
            if (last := self._totals.get(folder)) is None:  # it may have counted for days
                counts.append(Periods(min(total.active, elapsed), min(total.throttled, elapsed)))
            elif total.active >= last.active and total.throttled >= last.throttled:
                counts.append(Periods(total.active - last.active, total.throttled - last.throttled))
        self._totals.update(totals)
        return max(counts, key=lambda each: (each.throttled, each.active), default=Periods())

    def _publish(self, quota: Quota | None) -> None:
        current = [sample.periods for sample in self._samples if sample.quota == quota]
        active = sum(periods.active for periods in current)
        throttled = sum(periods.throttled for periods in current)
        previous = self._measures.cpu_limit
        limit = self._measures.cpu_limit = CpuLimit(
            cores=math.inf if quota is None else quota.cores,
            throttled_share=min(1.0, throttled / max(1, active)),
            throttling=tuple(map(self._throttling_within, HORIZONS_S)),
        )
        if previous is not None and previous.cores != limit.cores:
            logger.info(
                "the system's CPU limit has changed",
                extra={"millicores": limit.millicores, "previous_millicores": previous.millicores},
            )

    def _throttling_within(self, horizon_s: float) -> Throttling:
        start = self._read_at - horizon_s - OVERLAP_S
        samples = [sample for sample in self._samples if sample.ended_at > start]
        return Throttling(
            exhausted_s=sum(sample.exhausted_s for sample in samples),
            stopped_s=max((sample.stopped_s for sample in samples), default=0.0),
        )
