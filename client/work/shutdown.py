"""Functions that decide whether an exception means a worker shutdown or a job failure."""

from __future__ import annotations

import asyncio
import signal

from ...common.signals import is_from_handler

_STOP_SIGNALS = [
    getattr(signal, name)
    for name in ("SIGINT", "SIGTERM", "SIGHUP", "SIGQUIT", "SIGBREAK")
    if hasattr(signal, name)
]


def is_cancellation(error: BaseException | None) -> bool:
    """Return whether `error` ends a task, generator or greenlet, for a timeout or a shutdown."""
    is_greenlet_exit = type(error).__name__ == "GreenletExit"
    return is_greenlet_exit or isinstance(error, asyncio.CancelledError | GeneratorExit)


def is_from_stop_signal(error: BaseException | None) -> bool:
    """Return whether `error` is Ctrl-C, or was raised by the handler of a signal such as SIGTERM.

    Only the traceback distinguishes `sys.exit` in such a handler from `sys.exit` in a job.
    """
    if error is None:
        return False
    return isinstance(error, KeyboardInterrupt) or is_from_handler(error, _STOP_SIGNALS)
