"""Unfinished jobs, as reported to users."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class JobCounts:
    """Counts of a group's open jobs: records that workers have reached but not finished."""

    free: int
    """Jobs that are due and that no worker holds."""
    taken: int
    """Jobs that a worker holds."""
    delayed: int
    """Jobs that are not due yet, at first or after a failure."""
    blocked: int
    """Jobs that wait for an earlier one with the same key."""


@dataclass(frozen=True, slots=True)
class JobInfo:
    """An open job: a record that workers have reached but not finished."""

    offset: int
    state: str
    """`taken` by a worker; `delayed`; `blocked` by an earlier job with its key; or `free`."""
    attempts: int
    """Number of attempts so far."""
    member: str | None
    """The worker that holds the job, or held it last."""
    free_in_ms: int
    """Time until the worker's lease or the job's delay ends."""
    taken_at: int | None
    """Time at which its worker took it, ms since the epoch; null if no worker holds it."""
