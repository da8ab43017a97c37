"""Functions that decide whether an exception means a worker shutdown or a job failure."""

from __future__ import annotations

import asyncio
import signal
from itertools import pairwise
from traceback import walk_tb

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
    if isinstance(error, KeyboardInterrupt):
        return True
    handlers = [getattr(signal.getsignal(each), "__code__", None) for each in _STOP_SIGNALS]
    for (caller, _), (frame, _) in pairwise(walk_tb(error.__traceback__)):
        if frame.f_code in handlers:
            return True
        # A handler may have uninstalled itself. It still has its arguments: signal and frame.
        values = [*frame.f_locals.values()]
        values += [item for each in values if type(each) is tuple for item in each]
        if any(each is caller for each in values):
            return any(isinstance(each, int) and each in _STOP_SIGNALS for each in values)
    return False
