"""Failures that outlive their batch in its futures, and so must not refer to any records.

A traceback refers to its frames, and they to their variables: in the client the batch, and in the
program that raises the failure again, whatever it has sent.
"""

from __future__ import annotations

import sys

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


def copy_for_future(failure: CuteError) -> CuteError:
    """Return an exception for one future, which shares everything but its traceback with `failure`.

    The producer keeps unchecked futures. With one exception for all, they would keep the frames of
    a program that checks only the last future of a batch.
    """
    kind = type(failure)
    copy = kind.__new__(kind, *failure.args)
    copy.__dict__ = failure.__dict__
    copy.__cause__ = failure.__cause__
    copy.__context__ = failure.__context__
    copy.__suppress_context__ = failure.__suppress_context__
    return copy


def is_same_failure(error: BaseException, failure: CuteError) -> bool:
    """Return whether both are the same exception, or copies of it."""
    return error.__dict__ is failure.__dict__
