"""Watches the system's memory limit, which can change in place, and the process's real use of it.

The use causes only a finding. Refusals go by the state's counted size: see `memory_budget.py`.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from pathlib import Path

from ....common.health.resources import MEMORY_HIGH_SHARE
from ...model.metrics import Counters
from ...runtime import clock
from ...runtime.system_memory import LimitReading, anonymous_bytes, read_limit

logger = logging.getLogger(__name__)

LIMIT_CHECK_S = 10.0


class MemoryWatch:
    """Keeps the memory figures of `Counters` current. It outlives a replica's engines."""

    def __init__(
        self, measures: Counters, on_new_limit: Callable[[], None], root: Path = Path("/")
    ) -> None:
        self._measures = measures
        self._on_new_limit = on_new_limit
        self._root = root
        self._last = LimitReading(None, {})
        self._in_flight: asyncio.Future[LimitReading] | None = None
        self._read_at = 0.0
        self._high_since: float | None = None

    def read_limit_now(self) -> None:
        """Read the limit on this thread, for a start or a reload; `on_new_limit` is not called."""
        self._adopt(read_limit(self._root, self._last.texts))

    def poll(self) -> None:
        """Measure the use, and begin or finish a reading of the limit; called every second."""
        if self._in_flight is None and clock.now() >= self._read_at:
            loop = asyncio.get_running_loop()
            self._in_flight = loop.run_in_executor(None, read_limit, self._root, self._last.texts)
        elif self._in_flight is not None and self._in_flight.done():
            self._finish_reading(self._in_flight.result())
        self._measure_use()

    def _finish_reading(self, reading: LimitReading) -> None:
        previous_bytes = self._last.limit_bytes
        self._adopt(reading)
        if reading.limit_bytes != previous_bytes:
            logger.info(
                "the system's memory limit has changed",
                extra={"limit_bytes": reading.limit_bytes, "previous_bytes": previous_bytes},
            )
            self._on_new_limit()

    def _adopt(self, reading: LimitReading) -> None:
        self._last = reading
        self._in_flight = None  # it began earlier, so its result may be outdated
        self._read_at = clock.now() + LIMIT_CHECK_S
        self._measures.system_memory_bytes = reading.limit_bytes

    def _measure_use(self) -> None:
        used_bytes = anonymous_bytes(self._root)
        limit_bytes = self._last.limit_bytes
        if used_bytes is None or limit_bytes is None:
            return
        now = clock.now()
        if used_bytes <= MEMORY_HIGH_SHARE * limit_bytes:
            self._high_since = None
        elif self._high_since is None:
            self._high_since = now
        high_s = 0.0 if self._high_since is None else now - self._high_since
        self._measures.anonymous_memory_bytes = used_bytes
        self._measures.memory_high_ms = int(high_s * 1000)
