"""The last half hour of this node, for whoever looks at it only now: a few figures every 2 s."""

from __future__ import annotations

import asyncio
import time
from collections import deque
from typing import Final

import msgspec

from ...replication.measures import Durations, Vitals
from ..requests.admission.context import Context

PERIOD_S: Final = 2.0
_COUNT: Final = 900


class Sample(msgspec.Struct, frozen=True):
    """What happened since the one before."""

    at: int
    """When it ended, ms since the epoch."""
    records_per_s: float
    """Applied here: every node that has caught up tells the same."""
    append_p50_ms: float | None
    """Of appends that clients sent to this node; None if there were none."""
    append_p99_ms: float | None
    """The slowest hundredth took longer."""
    fsync_p99_ms: float | None
    """The same of writes of the log with their fsync."""


class History:
    def __init__(self, context: Context) -> None:
        self._context = context
        self._samples: deque[Sample] = deque(maxlen=_COUNT)
        self._seen: Vitals | None = None
        self._seen_at = 0.0

    def since(self, moment: int) -> list[Sample]:
        """Return the samples after `moment`, ms since the epoch."""
        return [sample for sample in self._samples if sample.at > moment]

    async def run(self) -> None:
        while True:
            self._take()
            await asyncio.sleep(PERIOD_S)

    def _take(self) -> None:
        if self._context.replica is None:
            return
        vitals, appends = self._context.vitals(), self._context.traffic.appends
        if vitals is self._seen:
            return
        before, self._seen = self._seen, vitals
        before_at, self._seen_at = self._seen_at, time.monotonic()
        if before is None:
            return
        sample = Sample(
            at=time.time_ns() // 1_000_000,
            # A stream that is deleted takes its records along.
            records_per_s=max(0, vitals.record_count - before.record_count)
            / (self._seen_at - before_at),
            append_p50_ms=_lately_ms(appends, 0.5),
            append_p99_ms=_lately_ms(appends, 0.99),
            fsync_p99_ms=_lately_ms(vitals.measures.flushes, 0.99),
        )
        self._samples.append(sample)


def _lately_ms(durations: Durations, share: float) -> float | None:
    seconds = durations.recent(share, PERIOD_S)
    return None if seconds is None else round(seconds * 1000, 2)
