"""The clock for leases, which expire also while this machine sleeps."""

from __future__ import annotations

from .platforms import uptime_s as uptime_s

EARLY_EXPIRY_S = 0.1
"""Time by which a lease may expire early: it counts from the log time, which advances in steps."""


def earliest_expiry(asked_at: float, ttl_s: float) -> float:
    """Return the time until which a lease holds, if it was requested at `asked_at`.

    A lease of under a second gets a smaller margin, so that it remains usable.
    """
    margin_s = min(EARLY_EXPIRY_S, ttl_s / 10)
    return asked_at + ttl_s - margin_s
