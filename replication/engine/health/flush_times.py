"""The durations of the write-ahead log's recent flushes, weighted by the time that they cover.

A slow disk finishes few flushes, so a percentile by count hides it for minutes.
"""

from __future__ import annotations

import math
from collections import deque
from statistics import median_high
from typing import NamedTuple

HORIZONS_S = (4.5, 13.0)
"""The periods over which disks are compared. The long one finds repeated stalls; the short one
lets a peer take over soon after it has recovered.
"""
COVERED_S = 2.3
"""Time within a horizon that slow flushes must cover, not counting the longest."""
FAST_S = 0.01
"""Duration below which a flush is not kept; this bounds their number."""
RECENT_S = 3.0
FORGET_S = 30.0
"""Age at which the flushes of an idle node no longer count."""


class Span(NamedTuple):
    """A period in which a flush took `flush_s`, or would have."""

    flush_s: float
    began_at: float
    ended_at: float


class FlushTimes:
    """Estimates of how long this node's flushes take."""

    def __init__(self) -> None:
        self.running_since: float | None = None
        self._last = Span(0.0, -math.inf, -math.inf)
        self._slow: deque[Span] = deque()
        self._sum_s = self._squares = 0.0
        self._means: deque[float] = deque(maxlen=int(RECENT_S))
        """The weighted mean of each of the last seconds in which flushes ended."""

    def end(self, flush_s: float) -> None:
        assert self.running_since is not None
        last, began_at = self._last, self.running_since
        self._last, self.running_since = Span(flush_s, began_at, began_at + flush_s), None
        self._sum_s += flush_s
        self._squares += flush_s * flush_s
        if flush_s > FAST_S:
            self._slow.append(self._last)
            if last.flush_s > FAST_S:  # a disk that is rarely used was slow in between, too
                self._slow.append(Span(min(flush_s, last.flush_s), last.ended_at, began_at))

    def end_second(self, now: float) -> None:
        if self._sum_s:
            self._means.append(self._squares / self._sum_s)
            self._sum_s = self._squares = 0.0
        elif self._last.ended_at < now - FORGET_S:
            self._means.clear()
        while self._slow and self._slow[0].ended_at < now - HORIZONS_S[-1]:
            self._slow.popleft()

    @property
    def has_slow_ones(self) -> bool:
        return bool(self._slow)

    def running_s(self, now: float) -> float:
        return 0.0 if self.running_since is None else now - self.running_since

    def last_s(self, now: float) -> float:
        """Return the duration of the last flush, if it has just ended."""
        return self._last.flush_s if now < self._last.ended_at + RECENT_S else 0.0

    def typical_s(self) -> float | None:
        return median_high(self._means) if self._means else None

    def sustained_s(self, now: float, horizon_s: float) -> float:
        """Return a low estimate, which neither a single stall nor a fault that has ended raises."""
        recent_s = max(span.flush_s for span in self._spans(now, RECENT_S))
        spans = self._spans(now, horizon_s)
        return min(recent_s, _reached_for(spans, COVERED_S, counts_longest=False))

    def occasional_s(self, now: float, horizon_s: float) -> float:
        """Return a high estimate: the duration that flushes have reached for a short time."""
        return _reached_for(self._spans(now, horizon_s), COVERED_S / 4, counts_longest=True)

    def _spans(self, now: float, horizon_s: float) -> list[Span]:
        """Return the slow spans and the running flush, cut to the horizon."""
        running_s, start = self.running_s(now), now - horizon_s
        return [
            span if span.began_at >= start else span._replace(began_at=start)
            for span in (*self._slow, Span(running_s, now - running_s, now))
            if span.ended_at > start
        ]


def _reached_for(spans: list[Span], needed_s: float, *, counts_longest: bool) -> float:
    """Return the longest flush time that `spans` reach for `needed_s` in all; 0 if none."""
    covered_s = longest_s = 0.0
    for flush_s, began_at, ended_at in sorted(spans, reverse=True):
        covered_s += ended_at - began_at
        longest_s = max(longest_s, ended_at - began_at)
        if covered_s >= (needed_s if counts_longest else needed_s + longest_s):
            return flush_s
    return 0.0
