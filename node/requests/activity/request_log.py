"""The request log: slow requests at the level `info`, and all others at `debug`."""

from __future__ import annotations

import logging
from itertools import islice
from time import perf_counter
from typing import Final

from .line_limit import LineLimit
from .summary import STREAM_CHARS_MAX, RequestSummary, printable

logger = logging.getLogger(__name__)

SLOW_S: Final = 1.0
_STREAMS_MAX: Final = 5
"""Number of streams that a line names."""


class RequestLog:
    def __init__(self) -> None:
        self._slow_lines = LineLimit(10, period_s=10.0)
        self._debug_lines = LineLimit(100, period_s=1.0)

    def record(self, request: RequestSummary) -> None:
        seconds = perf_counter() - request.began
        if seconds > SLOW_S and not request.has_waited:
            _log(logging.INFO, "slow request", self._slow_lines, request, seconds)
        elif logger.isEnabledFor(logging.DEBUG):
            _log(logging.DEBUG, "request", self._debug_lines, request, seconds)


def _log(level: int, event: str, limit: LineLimit, request: RequestSummary, seconds: float) -> None:
    for _ in range(request.count):
        if limit.admit():
            fields = request.log_fields() | {
                "stream": _streams_of(request),
                "outcome": _outcome_of(request),
                "duration_ms": round(1000 * seconds, 1),
            }
            logger.log(level, event, extra=fields | limit.take_suppressed())


def _streams_of(request: RequestSummary) -> str:
    names = [printable(name[:STREAM_CHARS_MAX]) for name in islice(request.streams, _STREAMS_MAX)]
    if len(request.streams) > _STREAMS_MAX:
        names.append("…")
    return ",".join(names)


def _outcome_of(request: RequestSummary) -> str:
    if request.errors:
        _, code = request.errors[0]
        return code
    return "gone" if request.is_gone else "ok"
