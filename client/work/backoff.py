"""The pause between a job's attempts."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from datetime import timedelta
from math import isnan
from typing import TypeAlias

PAUSE_S_MAX = 366 * 86_400
"""Longest pause that nodes accept."""

Pause: TypeAlias = float | timedelta
BackoffOption: TypeAlias = Pause | Sequence[Pause] | Callable[[int], Pause]


def checked_seconds(name: str, value: object) -> float:
    """Return a number or a timedelta as seconds. Raises TypeError, ValueError."""
    seconds = value.total_seconds() if isinstance(value, timedelta) else value
    if not isinstance(seconds, int | float) or isinstance(seconds, bool):
        raise TypeError(f"{name}: expected seconds or a timedelta, got {type(value).__name__}")
    if isinstance(seconds, float) and isnan(seconds):
        raise ValueError(f"{name}: expected seconds or a timedelta, got nan")
    return seconds


def checked_pause(name: str, pause: object) -> float:
    """Return a pause in seconds, limited to `[0, PAUSE_S_MAX]`. Raises TypeError, ValueError."""
    return min(max(checked_seconds(name, pause), 0), PAUSE_S_MAX)


def checked_backoff(backoff: BackoffOption | None) -> Callable[[int], float] | None:
    """Return a function from the number of a failed attempt to the pause after it, in seconds."""
    if backoff is None:
        return None
    if callable(backoff):
        return lambda attempt: checked_pause("backoff", backoff(attempt))
    given = backoff if isinstance(backoff, Sequence) else [backoff]
    pauses = [checked_pause("backoff", each) for each in given]
    if not pauses:
        raise ValueError("backoff: expected at least one pause")
    return lambda attempt: pauses[min(attempt, len(pauses)) - 1]
