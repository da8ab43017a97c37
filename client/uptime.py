"""The clock for leases, which expire also while this machine sleeps."""

from __future__ import annotations

import sys
import time
from typing import Final

_CLOCK_BOOTTIME: Final = 7
"""Linux's id of the clock; `time` lacks it if Python was built against an old C library."""


def uptime_s() -> float:
    """Return the seconds of a clock that keeps running during suspend, if the system has one."""
    if sys.platform == "linux":
        return time.clock_gettime(_CLOCK_BOOTTIME)
    return time.monotonic()
