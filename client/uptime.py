"""The clock for leases, which expire also while this machine sleeps."""

from __future__ import annotations

import sys
import time


def uptime_s() -> float:
    """Return the seconds of a clock that keeps running during suspend, if the system has one."""
    if sys.platform == "linux":
        return time.clock_gettime(time.CLOCK_BOOTTIME)
    return time.monotonic()
