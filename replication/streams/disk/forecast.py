"""Forecasts when a disk will be full, if it keeps filling at its sustained rate.

A one-off import is not a trend. There is a trend if the disk filled in each of the last six hours,
or on each of the last three days; the slowest of those periods gives the rate. A stream with
retention stops growing once its oldest records expire. There is no forecast for six hours after a
start.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Iterator
from itertools import pairwise
from typing import Final, TypeAlias

from ...runtime import clock

HOUR_S: Final = 3600.0
TRENDS: Final = ((1, 6), (24, 3))
"""Windows that establish a trend, each as (hours per period, consecutive periods)."""
HORIZON_S: Final = 100 * 365 * 86_400.0
"""Longest forecast. An elastic file system, such as Amazon EFS, reports exabytes of free space."""
_LOOKS_MAX: Final = max(hours * times for hours, times in TRENDS) + 1

Bounds: TypeAlias = Callable[[], Iterable[Iterable[tuple[float, float]]]]
"""Callback that returns (seconds until retention caps it, bytes/s) for each growing stream.

The streams come in steps, of which each poll takes one.
"""


class Forecast:
    def __init__(self, bounds: Bounds) -> None:
        self._bounds = bounds
        self._free: deque[int] = deque(maxlen=_LOOKS_MAX)
        """Hourly samples of the free bytes, oldest first."""
        self._check_at = float("-inf")
        self._pace = 0.0
        """Bytes per second by which free space shrinks; at most 0 without a trend."""
        self._ends: list[tuple[float, float]] = []
        self._update: Iterator[None] = iter(())

    def add_sample(self, free_bytes: int) -> None:
        """Sample the free disk space and begin to update the forecast, at most once an hour."""
        if clock.now() < self._check_at:
            return
        self._check_at = clock.now() + HOUR_S
        self._free.append(free_bytes)
        self._update = self._update_steps()

    def poll(self) -> None:
        """Take the next step of an update; the previous forecast holds until the last."""
        next(self._update, None)

    def _update_steps(self) -> Iterator[None]:
        pace = max(self._lowest_fill_rate(hours, times) for hours, times in TRENDS)
        ends: list[tuple[float, float]] = []
        if pace > 0:
            for step in self._bounds():
                ends += step
                yield
        self._pace = pace
        self._ends = sorted(ends)

    def _lowest_fill_rate(self, hours: int, times: int) -> float:
        """Return the lowest fill rate, in bytes/s, of the last `times` periods of `hours` each.

        Return 0 until that many periods have been sampled.
        """
        seen = [*self._free][::-hours][: times + 1]
        if len(seen) <= times:
            return 0.0
        return min(before - after for after, before in pairwise(seen)) / (hours * HOUR_S)

    def full_in_s(self, left_bytes: int) -> float | None:
        """Return the forecast seconds until `left_bytes` are used up; None beyond `HORIZON_S`."""
        pace, passed_s = self._pace, 0.0
        for end_s, less in self._ends:
            taken = pace * (end_s - passed_s)
            if pace <= 0 or taken >= left_bytes:
                break
            left_bytes, passed_s, pace = left_bytes - int(taken), end_s, pace - less
        if pace <= 0:
            return None
        full_in_s = passed_s + left_bytes / pace
        return full_in_s if full_in_s <= HORIZON_S else None
