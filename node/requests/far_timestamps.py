"""The warning about timestamps that are probably microseconds or nanoseconds."""

from __future__ import annotations

import logging
from typing import Final

from cute_logger.common.moments import YEAR_10000_MS

logger = logging.getLogger(__name__)

STREAMS_MAX: Final = 10_000
"""Number of streams after which a node stops warning, until it restarts."""


class FarTimestamps:
    """The streams for which this node has warned of a timestamp after the year 9999."""

    def __init__(self) -> None:
        self._streams: set[str] = set()

    def check(self, stream: str, timestamp: int) -> None:
        """Log a warning if this is the stream's first such timestamp."""
        if timestamp < YEAR_10000_MS or stream in self._streams:
            return
        if len(self._streams) < STREAMS_MAX:
            self._streams.add(stream)
            logger.warning(
                "a record's timestamp is after the year 9999: expected milliseconds, but it may be"
                " microseconds or nanoseconds; reads from any later time will start at this record",
                extra={"stream": stream, "record_timestamp": timestamp},
            )
