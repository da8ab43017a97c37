"""Locks on temporary folders, which end with their process. Functions raise OSError.

Unix locks the folder itself. On Windows the folder holds a file that the system deletes when its
process ends.
"""

from __future__ import annotations

import os
import shutil
import sys
import tempfile
from collections.abc import Callable
from contextlib import suppress
from functools import partial

if sys.platform == "win32":
    _LOCK_SUFFIX = ".lock"

    def lock_folder(path: str) -> Callable[[], None]:
        """Lock an empty folder, and return the function that unlocks it."""
        lock = tempfile.NamedTemporaryFile(suffix=_LOCK_SUFFIX, dir=path)  # noqa: SIM115
        return lock.close

    def remove_if_unlocked(path: str) -> None:
        names = os.listdir(path)
        if not names:
            os.rmdir(path)  # fails if it has been locked since
        elif not any(name.endswith(_LOCK_SUFFIX) for name in names):
            shutil.rmtree(path)

else:
    import fcntl

    _OPEN_FOLDER = os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW

    def lock_folder(path: str) -> Callable[[], None]:
        """Lock an empty folder, and return the function that unlocks it."""
        fd = os.open(path, _OPEN_FOLDER)
        with suppress(OSError):  # without locks, no other process removes it either
            fcntl.flock(fd, fcntl.LOCK_EX)
        return partial(os.close, fd)

    def remove_if_unlocked(path: str) -> None:
        fd = os.open(path, _OPEN_FOLDER)
        try:
            if os.fstat(fd).st_uid == os.geteuid():
                fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
                shutil.rmtree(path)
        finally:
            os.close(fd)
