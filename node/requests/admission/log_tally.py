"""Counts of the log lines that a node has changed or rejected, and of refused log requests.

Shippers rarely show a response to anyone, so the node reports these itself: in metrics, in its own
log, and to `cute doctor`.
"""

from __future__ import annotations

import logging
import time
from collections import Counter
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Final

from ....common.rate_limit import rate_limited
from ..problems import TABLE, Problem

logger = logging.getLogger(__name__)

OTLP_PATH: Final = "/v1/logs"
LINES_PATH: Final = "/v1/logs/lines"
_USUAL_CODES: Final = ("invalid_request", "batch_too_large", "unauthenticated", "forbidden")
_ODD: Final = ("cut", "redated", "recoded", "rejected")
"""Outcomes that an operator should hear of. Many senders never give a time, so not `undated`."""
_CHARSET_ADVICE: Final = "send UTF-8, or name the charset in Content-Type"
_REPORTED_S: Final = 3600.0
_STREAMS_MAX: Final = 100


@dataclass(slots=True)
class _RecentProblems:
    """The problems of one stream, since the last hour in which it had none."""

    at: float = 0.0
    counts: Counter[str] = field(default_factory=Counter)
    refusal: str = ""

    def __str__(self) -> str:
        counts = self.counts
        parts = [f"{name} lines: {counts[name]:,}" for name in _ODD if counts[name]]
        if counts["recoded"]:
            parts.append(_CHARSET_ADVICE)
        if self.refusal:
            parts.append(f"refused requests: {counts['refused']:,}, the last with {self.refusal}")
        return "; ".join(parts)


def _zero_counts(*names: str) -> Counter[tuple[str, str]]:
    """Return counts that start at 0: Prometheus misses the first event of a new series."""
    return Counter({(route, name): 0 for route in (OTLP_PATH, LINES_PATH) for name in names})


class LogLineCounts:
    def __init__(self) -> None:
        self.lines = _zero_counts("stored", "undated", *_ODD)
        """Numbers of lines by route and outcome."""
        self.refusals = _zero_counts(*_USUAL_CODES)
        """Numbers of refused requests by route and error code."""
        self._recent: dict[str, _RecentProblems] = {}

    def count_lines(self, route: str, stream: str, counts: Mapping[str, int]) -> None:
        for outcome, count in counts.items():
            self.lines[route, outcome] += count
        if odd := {name: counts[name] for name in _ODD if counts.get(name)}:
            event = (
                "rejected log lines that exceed max.message.bytes"
                if "rejected" in odd
                else "stored log lines with changes"
            )
            advice = {"advice": _CHARSET_ADVICE} if "recoded" in odd else {}
            logger.warning(event, extra=rate_limited(route=route, stream=stream, **odd, **advice))
            self._problems_of(stream).counts.update(odd)

    def count_refusal(self, route: str, stream: str, problem: Problem) -> None:
        """Count a refused request; report it too, unless the sender's retry can succeed."""
        self.refusals[route, problem.code] += 1
        if not TABLE[problem.code].retryable:
            reason = f"{problem.code}: {problem.detail[:200]}"
            facts = rate_limited(route=route, stream=stream, reason=reason)
            logger.warning("refused a request with log lines", extra=facts)
            recent = self._problems_of(stream)
            recent.counts["refused"] += 1
            recent.refusal = reason

    def problems(self) -> dict[str, str]:
        """Describe the problems of each stream that had one within the last hour."""
        since = time.monotonic() - _REPORTED_S
        return {stream: str(each) for stream, each in self._recent.items() if each.at > since}

    def _problems_of(self, stream: str) -> _RecentProblems:
        recent, now = self._recent.pop(stream, None), time.monotonic()
        if recent is None or recent.at <= now - _REPORTED_S:
            recent = _RecentProblems()
        if len(self._recent) == _STREAMS_MAX:
            del self._recent[next(iter(self._recent))]
        self._recent[stream], recent.at = recent, now
        return recent
