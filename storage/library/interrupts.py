"""The difference between a failed write and one that a signal handler has ended, as at Ctrl-C.

After an interrupt the files hold what was written to them, and only the object is out of date.
"""

from __future__ import annotations

from ..errors import Damaged


def is_interrupt(error: BaseException, *, is_native: bool) -> bool:
    """Return whether `error` is certain not to come from the file system.

    A handler can raise anything, but so can a `FileSystem` that is not the native one.
    """
    causes: list[BaseException] = []
    cause: BaseException | None = error
    while cause is not None and cause not in causes:  # an interrupt may replace a disk's error
        causes.append(cause)
        cause = cause.__context__
    if is_native:
        return not any(map(_is_from_disk, causes))
    return all(isinstance(cause, KeyboardInterrupt | SystemExit) for cause in causes)


def _is_from_disk(error: BaseException) -> bool:
    if isinstance(error, TimeoutError | InterruptedError):
        return error.errno is not None
    return isinstance(error, OSError | Damaged)
