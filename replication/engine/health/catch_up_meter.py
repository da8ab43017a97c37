"""The progress of this node's catch-up by snapshot, and an estimate of its end."""

from __future__ import annotations

from collections import deque
from typing import NamedTuple

from ...model.cluster_status import CatchUpReport
from ...streams.snapshots.catchup import FetchProgress

WINDOW_S = 30.0
"""Time over which the rate is averaged."""
WINDOW_S_MIN = 1.0
STALLED_S = 20.0
"""Time without a new byte that ends the estimate; the slowest fetch writes every 16 s."""


class _Sample(NamedTuple):
    at: float
    received_bytes: int


class CatchUpMeter:
    """Follows one catch-up through its fetches: each new offer or leader begins another."""

    def __init__(self) -> None:
        self._progress: FetchProgress | None = None
        self._applied_index = 0
        """The applied index when a fetch last reported its progress."""
        self._samples: deque[_Sample] = deque()
        """The recent moments at which bytes arrived, which they do in large steps."""
        self._received_bytes = 0

    def measure(
        self, now: float, progress: FetchProgress | None, received_bytes: int, applied_index: int
    ) -> CatchUpReport | None:
        """Take a sample, and return the figures to report; None without a catch-up.

        `progress` is None between two fetches. `received_bytes` counts all fetches, and gives the
        rate: the staged bytes fall when retention removes a segment.
        """
        if progress is not None:
            self._progress = progress
            self._applied_index = applied_index
        elif applied_index > self._applied_index:  # the log serves this node after all
            self._progress = None
        self._add_sample(now, received_bytes)
        if self._progress is None:
            self._samples.clear()
            return None
        staged_bytes, total_bytes = self._progress
        return CatchUpReport(staged_bytes, total_bytes, self._time_ms(total_bytes - staged_bytes))

    def _add_sample(self, now: float, received_bytes: int) -> None:
        samples = self._samples
        if samples and now - samples[-1].at > STALLED_S:
            samples.clear()  # the stall says nothing of the rate after it
        if received_bytes > self._received_bytes:
            self._received_bytes = received_bytes
            samples.append(_Sample(now, received_bytes))
            while samples[0].at < now - WINDOW_S:
                samples.popleft()

    def _time_ms(self, size: int) -> int | None:
        """Return the time that `size` bytes take at the recent rate; None if there is none."""
        if not self._samples:
            return None
        first, last = self._samples[0], self._samples[-1]
        elapsed_s = last.at - first.at
        if elapsed_s < WINDOW_S_MIN:
            return None
        return round(1000 * elapsed_s * size / (last.received_bytes - first.received_bytes))
