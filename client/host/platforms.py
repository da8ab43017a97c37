"""The client's differences between Linux, macOS and Windows."""

from __future__ import annotations

import mmap
import os
import select
import sys
import threading
import time
from collections.abc import Callable
from math import inf
from typing import Final

_SIGNAL_CHECK_S: Final = 0.1
_CLOCK_BOOTTIME: Final = 7
"""Linux's id of the clock; `time` lacks it if Python was built against an old C library."""
_MADV_WIPEONFORK: Final = 18
"""Linux's number of that advice, which `mmap` does not name."""

process_id: Final[Callable[[], int]] = sys.modules.get("posix", os).getpid
"""A function that returns the real process id; the simulator replaces `os.getpid`."""


def acquire_interruptibly(lock: threading.Lock, timeout_s: float = -1) -> bool:
    """Acquire `lock`, and let Ctrl-C end the wait. Return False after `timeout_s`, unless it is -1.

    Windows runs a signal handler only after a wait for a lock, so there the wait is sliced.
    """
    if sys.platform != "win32":
        return lock.acquire(True, timeout_s)
    deadline = inf if timeout_s < 0 else time.monotonic() + timeout_s
    while (left_s := deadline - time.monotonic()) > _SIGNAL_CHECK_S:
        if lock.acquire(True, _SIGNAL_CHECK_S):
            return True
    return lock.acquire(True, max(0, left_s))


def has_poll() -> bool:
    """Return whether `select.poll` exists. Windows lacks it, and eventlet removes it."""
    return hasattr(select, "poll")


def register_at_fork(**hooks: Callable[[], object]) -> None:
    """Call `os.register_at_fork`, except on Windows, which cannot fork."""
    if sys.platform != "win32":
        os.register_at_fork(**hooks)


def byte_cleared_by_fork() -> mmap.mmap | None:
    """Return a byte that the kernel sets to 0 in the child of any fork; None if it cannot."""
    if sys.platform != "linux":
        return None
    try:
        byte = mmap.mmap(-1, 1, flags=mmap.MAP_PRIVATE)
        byte.madvise(_MADV_WIPEONFORK)
    except OSError:
        return None
    return byte


def has_hung_up(descriptor: int) -> bool:
    """Return whether a socket's peer has closed its side; False where the system cannot tell."""
    hang_up = getattr(select, "POLLRDHUP", None)
    if hang_up is None:
        return False
    poll = select.poll()
    poll.register(descriptor, hang_up)
    return bool(poll.poll(0))


def uptime_s() -> float:
    """Return the seconds of a clock that keeps running during suspend, if the system has one."""
    if sys.platform == "linux":
        return time.clock_gettime(_CLOCK_BOOTTIME)
    if sys.platform == "darwin" and hasattr(time, "CLOCK_MONOTONIC_RAW"):
        return time.clock_gettime(time.CLOCK_MONOTONIC_RAW)  # `monotonic` stops while a Mac sleeps
    return time.monotonic()
