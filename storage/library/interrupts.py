"""The difference between a failed write and one that a signal handler has ended, as at Ctrl-C.

After an interrupt the files hold what was written to them, and only the object is out of date.
"""

from __future__ import annotations

from ..errors import Damaged


def is_interrupt(error: BaseException) -> bool:
    """Return whether `error` is not a disk's error. A signal handler can raise anything."""
    causes: list[BaseException] = []
    cause: BaseException | None = error
    while cause is not None and cause not in causes:  # an interrupt may replace a disk's error
        causes.append(cause)
        cause = cause.__context__
    return not any(map(_is_from_disk, causes))


def _is_from_disk(error: BaseException) -> bool:
    if isinstance(error, TimeoutError | InterruptedError):
        return error.errno is not None
    return isinstance(error, OSError | Damaged)
