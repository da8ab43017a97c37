"""A bound of a read, as given by `--from` or `--to`."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class Position:
    """An offset or a time; at most one of the two is set."""

    offset: int | None = None
    timestamp: int | None = None
    """A time, ms since the Unix epoch, which means the first record at or after it."""
