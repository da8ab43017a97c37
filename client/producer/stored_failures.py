"""Failures that outlive their batch in its futures, and so must not refer to any records.

A traceback refers to its frames, and they to their variables: in the client the batch, and in the
program that raises the failure again, whatever it has sent.
"""

from __future__ import annotations

import asyncio
import sys
from typing import Any

from ..blocking.sent_future import SentFuture
from ..errors import CuteError


def without_tracebacks(failure: CuteError) -> CuteError:
    """Remove the tracebacks of a failure and its causes. Call this after its `except` block.

    An exception that is still being handled belongs to the program, which runs the event loop in an
    `except` block of its own. It is left as it is.
    """
    visited = {id(sys.exception())}
    chained: list[BaseException | None] = [failure]
    while chained:
        error = chained.pop()
        if error is not None and id(error) not in visited:
            visited.add(id(error))
            error.__traceback__ = None
            chained += [error.__cause__, error.__context__]
    return failure


def forget_raise(failure: CuteError) -> None:
    """Remove what the program's `raise` has attached to a failure; change no other exception."""
    failure.__traceback__ = None
    if failure.__context__ is not None and failure.__context__.__traceback__ is not None:
        failure.__context__ = None


def set_earlier_failure(future: asyncio.Future[Any] | SentFuture[Any], failure: CuteError) -> None:
    """Fail `future` with an exception that the program may have raised from another future.

    asyncio's futures save the traceback of the exception that they get, where no sweep reaches it.
    """
    if isinstance(future, SentFuture):
        future.set_exception(failure)
        return
    trace = failure.__traceback__
    future.set_exception(failure.with_traceback(None))
    failure.__traceback__ = trace
