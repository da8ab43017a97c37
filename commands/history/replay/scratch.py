"""A client's folder of temporary files. Every method blocks.

No expiry or erasure reaches the records in it. So it is locked while it is in use, and each replay
removes the unlocked folders, which killed processes have left.
"""

from __future__ import annotations

import fcntl
import os
import shutil
import tempfile
import threading
import weakref
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

_PREFIX = "cute-history-replay-"
"""The start of a folder's name. Release 0.6.0 uses `cute-replay-`, without a lock."""
_OPEN_FOLDER = os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW


class Scratch:
    """A folder that exists from its first use until `remove`, or the end of this object."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._path = ""
        self.remove: Callable[[], object] = lambda: None

    def new_folder(self) -> str:
        with self._lock:
            while not os.path.isdir(self._path):  # another replay may find it before it is locked
                self.remove()
                self._path = tempfile.mkdtemp(prefix=_PREFIX)
                with suppress(FileNotFoundError):
                    fd = os.open(self._path, _OPEN_FOLDER)
                    self.remove = weakref.finalize(self, _release, self._path, os.getpid(), fd)
                    with suppress(OSError):  # without locks, no other replay removes it either
                        fcntl.flock(fd, fcntl.LOCK_EX)
            return tempfile.mkdtemp(dir=self._path)


def remove_folder(path: str, owner: int) -> None:
    if os.getpid() == owner:  # not the child of a fork
        shutil.rmtree(path, ignore_errors=True)


def _release(path: str, owner: int, fd: int) -> None:
    remove_folder(path, owner)
    os.close(fd)


def remove_abandoned() -> None:
    """Remove this user's folders that no process has locked."""
    for path in Path(tempfile.gettempdir()).glob(f"{_PREFIX}*"):
        with suppress(OSError):
            fd = os.open(path, _OPEN_FOLDER)
            try:
                if os.fstat(fd).st_uid == os.geteuid():
                    fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
                    shutil.rmtree(path)
            finally:
                os.close(fd)
