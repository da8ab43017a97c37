"""The client's loggers, which never make a `Client`'s thread wait for a lock of `logging`.

The holder of such a lock may be a handler that waits for that client.
"""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable
from functools import partial
from math import inf
from time import monotonic
from typing import Final

REPEAT_S: Final = 5.0
"""Shortest time between two warnings that share a `WarningLimit`, by default."""
OUTAGE_REPEAT_S: Final = 60.0
"""Shortest time between a tail's warnings about one outage."""
_this_thread: Final = threading.local()


class WarningLimit:
    """A rate limit for a warning that every retry, or every partition of a topic, would log."""

    def __init__(self, period_s: float | None = None) -> None:
        self._period_s = period_s
        self._next_at = -inf

    def take(self) -> bool:
        """Return whether the warning may be logged now, and count it if so."""
        if monotonic() < self._next_at:
            return False
        self._next_at = monotonic() + (self._period_s or REPEAT_S)
        return True

    def reset(self) -> None:
        """Let the next warning pass, since its cause is a new one."""
        self._next_at = -inf


def get_logger(name: str) -> logging.Logger:
    """Return the logger for a module of the client."""
    logger = logging.getLogger(name)
    logger.addFilter(thread_filter)
    logger.isEnabledFor = partial(_is_enabled, logger)  # type: ignore[method-assign]
    return logger


def set_thread_filter(passes: Callable[[logging.LogRecord], bool]) -> None:
    """Have `passes` decide whether the current thread calls the handlers for a record."""
    _this_thread.passes = passes


def thread_filter(record: logging.LogRecord) -> bool:
    passes = getattr(_this_thread, "passes", None)
    return passes is None or bool(passes(record))


def _is_enabled(logger: logging.Logger, level: int) -> bool:
    """Like `isEnabledFor`, without the lock that `dictConfig` holds while it flushes handlers."""
    if logger.disabled or level <= logger.manager.disable:
        return False
    return level >= logger.getEffectiveLevel()
