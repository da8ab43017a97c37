"""The streams that use the most disk space, and those that grow fastest."""

from __future__ import annotations

import math
from collections import deque
from itertools import islice
from typing import Final

from ...common.health.load import heaviest
from ...common.health.model import StreamUsage
from ..engine.engine import Engine
from ..model.partitions import base_stream_name
from ..runtime import clock
from ..state import settings

GROWTH_S: Final = 300.0
"""Time between two of the samples with which the current sizes are compared."""
CACHE_S_PER_STREAM: Final = 0.001
"""Time for which a result is reused, so that measuring takes about a thousandth of the time."""
EXAMINED_MAX: Final = 1_000
"""Number of the largest streams whose retention settings are examined."""
WITHOUT_RETENTION_MAX: Final = 20


class StreamSizes:
    def __init__(self) -> None:
        self._engine: Engine
        self._usage: StreamUsage | None = None
        self._measure_at = self._sample_at = -math.inf
        self._samples: deque[dict[str, int]] = deque(maxlen=2)

    def attach(self, engine: Engine) -> None:
        self._engine = engine

    def usage(self) -> StreamUsage | None:
        """Return the use of space, or None until this node has caught up."""
        now = clock.now()
        if self._engine.core.synced and now >= self._measure_at:
            self._measure_at = now + CACHE_S_PER_STREAM * len(self._engine.machine.streams)
            self._usage = self._measure(now)
        return self._usage

    def _measure(self, now: float) -> StreamUsage:
        sizes: dict[str, int] = {}
        for name, stream in self._engine.machine.streams.items():
            if size := stream.segments.size_bytes:
                whole = base_stream_name(name)
                sizes[whole] = sizes.get(whole, 0) + size
        if now >= self._sample_at:
            self._sample_at = now + GROWTH_S
            self._samples.append(sizes)
        before = self._samples[0]
        growth = {
            name: grown for name, size in sizes.items() if (grown := size - before.get(name, 0)) > 0
        }
        by_size = sorted(sizes, key=sizes.__getitem__, reverse=True)[:EXAMINED_MAX]
        unbounded = islice(filter(self._lacks_retention, by_size), WITHOUT_RETENTION_MAX)
        return StreamUsage(
            total_bytes=sum(sizes.values()),
            largest=heaviest({name: sizes[name] for name in by_size}),
            growing=heaviest(growth),
            without_retention={name: sizes[name] for name in unbounded},
        )

    def _lacks_retention(self, name: str) -> bool:
        stream = self._engine.machine.streams.get(name)
        if stream is None or stream.has_retention or name.startswith("_"):
            return False
        return settings.has_delete_policy(stream.config) and not settings.is_immutable(
            stream.config
        )
