"""The node's metrics of the last half hour, sampled every 2 s, for the web UI's charts."""

from __future__ import annotations

import asyncio
import time
from collections import deque
from typing import Final

import msgspec

from ...replication.model.metrics import Durations, Vitals
from ..requests.context import Context

PERIOD_S: Final = 2.0
_COUNT: Final = 900


class Sample(msgspec.Struct, frozen=True):
    """Figures for the time since the previous sample."""

    at: int
    """End of the sample, ms since the Unix epoch."""
    records_per_s: float
    """Records applied per second; the same on every node that has caught up."""
    append_p50_ms: float | None
    """Median time of the appends that clients sent to this node, in ms; null without any."""
    append_p99_ms: float | None
    """99th percentile of the time of appends sent to this node, in ms."""
    fsync_p99_ms: float | None
    """99th percentile of the time of log writes with their fsync, in ms."""
    reads_per_s: float
    """Reads, searches, counts and Kafka fetches served per second; a subscription counts once."""


class MetricsHistory:
    def __init__(self, context: Context) -> None:
        self._context = context
        self._samples: deque[Sample] = deque(maxlen=_COUNT)
        self._seen: Vitals | None = None
        self._seen_at = 0.0
        self._read_count = 0

    def since(self, moment: int) -> list[Sample]:
        """Return the samples after `moment`, ms since the Unix epoch."""
        return [sample for sample in self._samples if sample.at > moment]

    async def run(self) -> None:
        while True:
            self._take_sample()
            await asyncio.sleep(PERIOD_S)

    def _take_sample(self) -> None:
        if self._context.replica is None:
            return
        vitals = self._context.vitals()
        if vitals is self._seen:
            return
        before, self._seen = self._seen, vitals
        before_at, self._seen_at = self._seen_at, time.monotonic()
        reads_before = self._read_count
        self._read_count = self._context.traffic.read_count()
        if before is None:
            return
        appends = self._context.traffic.recent_appends()
        sample = Sample(
            at=time.time_ns() // 1_000_000,
            # Deleting a stream lowers the total.
            records_per_s=max(0, vitals.record_count - before.record_count)
            / (self._seen_at - before_at),
            append_p50_ms=_recent_ms(appends, 0.5),
            append_p99_ms=_recent_ms(appends, 0.99),
            fsync_p99_ms=_recent_ms(vitals.measures.flushes, 0.99),
            reads_per_s=(self._read_count - reads_before) / (self._seen_at - before_at),
        )
        self._samples.append(sample)


def _recent_ms(durations: Durations, share: float) -> float | None:
    seconds = durations.recent(share, PERIOD_S)
    return None if seconds is None else round(seconds * 1000, 2)
