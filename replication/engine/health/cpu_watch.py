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

from ....common.health.resources import THROTTLING_WINDOW_S
from ...model.metrics import Counters, CpuLimit, Throttling
from ...runtime import clock
from ...runtime.control_groups import KernelFiles
from ...runtime.system_cpu import CpuGroups, Periods, Quota, QuotaReading, find_groups, read_quota
from .flush_times import HORIZONS_S
from .latencies import BUSY_SHARE
from .memory_watch import LIMIT_CHECK_S

logger = logging.getLogger(__name__)

FLUSH_CPU_S = 0.005
"""CPU time that a busy process uses during a flush, whose thread waits for the GIL repeatedly."""
OVERLAP_S = 1.5
"""Time by which throttling outlasts a horizon: the waits that it caused end later."""
UNKNOWN_QUOTA = Quota(math.inf, 0.1)
"""Stand-in for a quota that throttles the process while none is visible; with the usual period."""


class Usage(NamedTuple):
    """One group's periods between two readings, and the CPU time that this process used in them."""

    quota: Quota
    periods: Periods
    cpu_s: float

    @property
    def throttled_s(self) -> float:
        """Length of the throttled periods."""
        return self.periods.throttled * self.quota.period_s

    @property
    def exhausted_s(self) -> float:
        """Length of the throttled periods; 0 unless this process can have used them up."""
        if self.quota.cores >= 1:
            return 0.0
        is_own_work = self.cpu_s >= BUSY_SHARE * self.quota.cores * self.throttled_s
        return self.throttled_s if is_own_work else 0.0

    @property
    def stopped_s(self) -> float:
        """Time for which the quota can stop a flush: in one period, and as its work uses more."""
        cores, period_s = self.quota
        return (1 - cores) * (period_s + FLUSH_CPU_S / cores) if self.exhausted_s else 0.0


class Sample(NamedTuple):
    """The usage of all quotas between two readings."""

    ended_at: float
    limit: Quota | None
    """The smallest visible quota."""
    usages: list[Usage]
    """One for each quota, the smallest first; never empty."""

    @property
    def periods(self) -> Periods:
        """The periods of the group that was throttled most."""
        return max(self.usages, key=lambda usage: usage.throttled_s).periods


class CpuWatch:
    """Keeps the CPU figures of `Counters` current. It outlives a replica's engines."""

    def __init__(self, measures: Counters, root: Path = Path("/")) -> None:
        self._measures = measures
        self._root = root
        self._groups = CpuGroups((), {})
        self._in_flight: asyncio.Future[CpuGroups] | None = None
        self._find_at = 0.0
        self._texts: Mapping[Path, str] = {}
        self._last: QuotaReading | None = None
        self._totals: dict[Path, Periods] = {}
        """The kernel's counts for each group, when they were last read."""
        self._hidden_s = 0.0
        """Time of stops by invisible quotas that is not counted as periods yet; may be negative."""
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
        if groups.folders != self._groups.folders:
            self._last = None
        self._groups = groups
        self._in_flight = None
        self._find_at = clock.now() + LIMIT_CHECK_S

    def _measure(self) -> None:
        files = KernelFiles(self._texts)
        reading = read_quota(self._groups.folders, files)
        now, cpu_s = clock.now(), clock.cpu_s()
        limit = min(reading.quotas.values(), default=None)
        if usages := self._new_usages(reading, now - self._read_at, cpu_s - self._cpu_s):
            self._samples.append(sample := Sample(now, limit, usages))
            self._measures.cpu_periods += sample.periods.active
            self._measures.cpu_throttled_periods += sample.periods.throttled
        self._texts, self._read_at, self._cpu_s = files.texts, now, cpu_s
        self._last = reading
        self._totals.update(reading.periods)
        while self._samples and self._samples[0].ended_at <= now - THROTTLING_WINDOW_S:
            self._samples.popleft()
        self._publish(limit)

    def _new_usages(self, reading: QuotaReading, elapsed_s: float, cpu_s: float) -> list[Usage]:
        """Return the usage of each quota since the last reading, the smallest quota first."""
        usages = []
        for folder, quota in reading.quotas.items():
            elapsed = int(elapsed_s / quota.period_s)
            periods = _periods_since(self._totals.get(folder), reading.periods[folder], elapsed)
            usages.append(Usage(quota, periods, cpu_s))
        usages.sort(key=lambda usage: (usage.quota, -usage.periods.active))
        last = self._last
        if last is None or last.quotas != reading.quotas or not reading.stopped_s:
            return usages
        if not usages:
            periods = Periods(active=round(elapsed_s / UNKNOWN_QUOTA.period_s))
            usages.append(Usage(UNKNOWN_QUOTA, periods, cpu_s))
        explained_s = sum(usage.periods.stopped_s for usage in usages)
        self._hidden_s += reading.stopped_s - last.stopped_s - explained_s
        usages[-1] = self._with_hidden_periods(usages[-1], elapsed_s)
        return usages

    def _with_hidden_periods(self, largest: Usage, elapsed_s: float) -> Usage:
        """Count the stops by invisible quotas as periods of the largest visible one.

        The kubelet gives a container its pod's quota, unless the container has a limit of its own.
        """
        period_s = largest.quota.period_s
        # The files are not read at the same instant, so a stop may show in one a reading earlier.
        hidden = max(0, round(self._hidden_s / period_s))
        self._hidden_s = max(-period_s, self._hidden_s - hidden * period_s)
        active, throttled, stopped_s = largest.periods
        throttled = min(throttled + hidden, max(throttled, round(elapsed_s / period_s)))
        return largest._replace(periods=Periods(max(active, throttled), throttled, stopped_s))

    def _publish(self, quota: Quota | None) -> None:
        current = [sample.periods for sample in self._samples if sample.limit == quota]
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
            exhausted_s=sum(max(each.exhausted_s for each in sample.usages) for sample in samples),
            stopped_s=max(
                (each.stopped_s for sample in samples for each in sample.usages), default=0.0
            ),
        )


def _periods_since(last: Periods | None, total: Periods, elapsed: int) -> Periods:
    """Return a group's periods between two readings that are `elapsed` periods apart."""
    if last is None:  # it may have counted for days
        return Periods(min(total.active, elapsed), min(total.throttled, elapsed))
    if total.active < last.active or total.throttled < last.throttled:
        return Periods()
    return Periods(
        total.active - last.active,
        total.throttled - last.throttled,
        total.stopped_s - last.stopped_s,
    )
