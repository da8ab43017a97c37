"""Recognition of an exception that a signal handler has raised in the middle of other code."""

from __future__ import annotations

import signal
from collections.abc import Collection
from itertools import pairwise
from traceback import walk_tb


def is_from_handler(error: BaseException, signals: Collection[int]) -> bool:
    """Return whether the traceback shows that the handler of one of `signals` raised `error`."""
    handlers = [getattr(signal.getsignal(each), "__code__", None) for each in signals]
    if any(frame.f_code in handlers for frame, _ in [*walk_tb(error.__traceback__)][1:]):
        return True
    return has_handler_arguments(error, signals)  # a handler may have uninstalled itself


def has_handler_arguments(
    error: BaseException, signals: Collection[int] = range(1, signal.NSIG)
) -> bool:
    """Return whether a function in the traceback holds one of `signals` and its caller's frame.

    This is much cheaper than looking up the installed handlers.
    """
    for (caller, _), (frame, _) in pairwise(walk_tb(error.__traceback__)):
        values = [*frame.f_locals.values()]
        values += [item for each in values if type(each) is tuple for item in each]
        if any(each is caller for each in values):
            return any(isinstance(each, int) and each in signals for each in values)
    return False


def reraise_if_from_handler(error: BaseException) -> None:
    """Raise `error` if it is a signal handler's, and so says nothing about the interrupted code."""
    if is_from_handler(error, signal.valid_signals()):
        raise error
