"""The streams that use the most disk space, and those that grow fastest."""

from __future__ import annotations

import math
from collections import Counter, deque
from collections.abc import Iterator
from typing import Final

from ...common.health.load import heaviest
from ...common.health.model import StreamUsage
from ...common.partitions import topic_of
from ..engine.engine import Engine
from ..model.partitions import partitions_of
from ..runtime import clock
from ..state import settings
from ..state.stream import Stream

GROWTH_S: Final = 300.0
"""Time between two of the samples with which the current sizes are compared."""
STEP_STREAMS: Final = 1_000
"""Number of streams that one call measures, so that it does not stall the event loop."""
PAUSE_S_PER_STREAM: Final = 0.0005
"""Pause after a step, so that measuring takes under 1 % of the time."""
WITHOUT_RETENTION_MAX: Final = 20


class StreamSizes:
    def __init__(self) -> None:
        self._engine: Engine
        self._usage: StreamUsage | None = None
        self._steps: Iterator[bool] | None = None
        self._step_at = self._sample_at = -math.inf
        self._samples: deque[dict[str, int]] = deque(maxlen=2)

    def attach(self, engine: Engine) -> None:
        self._engine, self._steps = engine, None

    def usage(self) -> StreamUsage | None:
        """Continue measuring, and return the last complete result; called at least every second."""
        now = clock.now()
        if self._engine.core.synced and now >= self._step_at:
            count = min(len(self._engine.machine.streams), STEP_STREAMS)
            self._step_at = now + PAUSE_S_PER_STREAM * count
            self._steps = self._steps or self._measure()
            if not next(self._steps, False):
                self._steps = None
        return self._usage

    def _measure(self) -> Iterator[bool]:
        """Measure all streams, and yield True between two steps."""
        streams = self._engine.machine.streams
        sizes: dict[str, int] = {}
        before = self._samples[0] if self._samples else sizes
        largest: dict[str, int] = {}
        growing: dict[str, int] = {}
        unbounded: dict[str, int] = {}
        for number, name in enumerate([*streams], 1):
            if number % STEP_STREAMS == 0:
                largest, growing, unbounded = heaviest(largest), heaviest(growing), _top(unbounded)
                yield True
            if name != topic_of(name):
                continue
            size = sum(streams[each].segments.size_bytes for each in partitions_of(streams, name))
            if not size:  # empty, or deleted since the first step
                continue
            sizes[name] = largest[name] = size
            if (grown := size - before.get(name, 0)) > 0:
                growing[name] = grown
            if _lacks_retention(streams[name]):
                unbounded[name] = size
        total = sum(sizes.values())
        self._usage = StreamUsage(total, heaviest(largest), heaviest(growing), _top(unbounded))
        if clock.now() >= self._sample_at:
            self._sample_at = clock.now() + GROWTH_S
            self._samples.append(sizes)


def _top(sizes: dict[str, int]) -> dict[str, int]:
    return dict(Counter(sizes).most_common(WITHOUT_RETENTION_MAX))


def _lacks_retention(stream: Stream) -> bool:
    if stream.has_retention or stream.name.startswith("_"):
        return False
    return settings.has_delete_policy(stream.config) and not settings.is_immutable(stream.config)
