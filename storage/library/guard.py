"""The guard of one `Log` object decides when that object may change the folder.

A change needs the object's mutex, then the folder's write lock, then a current view. An object
becomes a *writer* when it has recovered the files: at `open` if there is no other writer, and
otherwise at its first change.
"""

from __future__ import annotations

import os
import random
import threading
import time
import weakref
from collections.abc import Callable
from contextlib import closing

from ..errors import FolderLocked, IndexWriteDeclined, LogMisuse, LogOutdated
from ..filesystem import FileSystem
from ..log.segment_list import SegmentList
from .files import LogFiles
from .locks import lock_for
from .view import FolderView

WAIT_S = 30.0
"""The longest wait for another object's call to end."""
_POLL_S = 0.004
_jitter = random.SystemRandom()


class Guard:
    """The locks and the view of one object. All methods require `mutex`."""

    segments: SegmentList
    """The object's segments; the log sets this whenever it loads them."""

    def __init__(self, files: FileSystem, folder: str) -> None:
        self.mutex = threading.RLock()
        self.files = LogFiles(files, folder, self._index_write)
        self._lock = lock_for(files, folder)
        self.view = FolderView(self.files, folder, self._lock)
        self.is_writer = False
        self.is_locked = False
        """True within `locked`, also while it waits."""
        self.is_changing = False
        """True while the object's state may disagree with the files."""
        self.is_abandoned = False
        """True if the object is outdated whatever the files hold."""
        self._folder = folder
        self._saves_indexes = False
        _guards.add(self)

    def locked[T](self, action: Callable[[], T], acquire: Callable[[], None] | None = None) -> T:
        """Call `action` with the write lock. Raises FolderLocked, LogMisuse, LogOutdated.

        `acquire` takes the lock or raises; the default waits for it.
        """
        acquire = acquire or self._acquire
        if self.is_locked:
            raise LogMisuse(
                f"{self._folder}: a write interrupted another write to the same log;"
                " in a signal handler, set a flag and write later"
            )
        try:
            self.is_locked = True
            acquire()
            return action()
        finally:
            self.is_locked = False
            try:
                self._lock.release()
            except BaseException:  # an interrupt must not keep other writers out
                self._lock.release()
                raise

    def _acquire(self) -> None:
        try:
            if self._lock.try_acquire():
                return
            deadline = time.monotonic() + WAIT_S
            while not self._lock.try_acquire():
                if time.monotonic() > deadline:
                    reason = (
                        f"is still locked by another writer after {WAIT_S:g} s; try again later"
                    )
                    raise FolderLocked(self._folder, reason)
                time.sleep(_jitter.uniform(0, _POLL_S))
        except FileNotFoundError:
            raise self.outdated() from None

    def recover_if_alone(self, recover: Callable[[], None]) -> None:
        """Call `recover` with the write lock, unless the folder has a writer. Never waits."""
        try:
            if self._lock.try_acquire():
                newest = max(self.view.list_stores(), default=None)
                if not self._lock.is_marked(newest):
                    recover()
        finally:
            self._lock.release()

    def change[T](self, action: Callable[[], T]) -> T:
        """Call `action`, which may change any file, and update the view. Needs the write lock."""
        try:
            self.is_changing = True
            result = action()
            if self.files.has_changed_names or not self.is_writer:
                self.view.capture(is_writer=True)
                self.is_writer = True
            elif self.segments.active is not None:
                self.view.newest_size = self.segments.active.size
            return result
        finally:
            self.is_changing = False

    def is_current(self) -> bool:
        """Return whether nobody else has changed the log; only the write lock keeps that true."""
        try:
            return not self.is_abandoned and self.view.is_current(self.segments)
        except FileNotFoundError:
            return False

    def saving_indexes[T](self, action: Callable[[], T]) -> T:
        """Call `action`, in which a writer may save indexes. Needs the lock and a current view."""
        try:
            self._saves_indexes = self.is_writer
            return action()
        finally:
            self._saves_indexes = False

    def sync_last_batch(self) -> None:
        """Sync an outdated object's last batch. Raises LogOutdated if the log no longer has it."""
        if self.is_abandoned:
            raise self.outdated()
        try:
            newest = self.segments.newest()
            if newest is None or newest.last is None:
                return
            # By name, because the object's own descriptor may belong to a removed file.
            with closing(self.files.open(newest.path)) as file:
                header = file.read_at(newest.size - newest.last.size, len(newest.last.data))
                if header != newest.last.data or min(file.size(), newest.file_size()) < newest.size:
                    raise self.outdated()
                file.sync()
        except FileNotFoundError:
            raise self.outdated() from None

    def outdated(self) -> LogOutdated:
        if not self.files.exists(self._folder):
            return LogOutdated(
                f"{self._folder}: the log's folder was moved or removed; open the log again"
            )
        return LogOutdated(
            f"{self._folder}: another Log object or process has changed the log, so this object"
            " is outdated; close it and reopen the log"
        )

    def close(self) -> None:
        self.is_writer = False
        self._lock.close()

    def _index_write[T](self, change: Callable[[], T]) -> T:
        """Run a change to an index file if this is the current writer. Never waits."""
        if self.is_changing or self._saves_indexes:
            return change()
        if not self.is_writer or self.is_locked:
            raise IndexWriteDeclined
        try:
            return self.locked(change, self._acquire_for_index)
        except (FileExistsError, FileNotFoundError) as error:
            # The caller looked for the file before this lock was taken.
            raise IndexWriteDeclined from error

    def _acquire_for_index(self) -> None:
        if not (self._lock.try_acquire() and self.is_current()):
            raise IndexWriteDeclined

    def reset_after_fork(self) -> None:
        """Release what the parent's other threads held: they do not exist in the child."""
        self.mutex = threading.RLock()
        # A daemon closes all descriptors, so the mark's number may soon be another file's.
        self._lock.close()
        self.files.has_changed_names = True  # the next change then sets a new mark
        self.is_abandoned |= self.is_changing
        self.is_changing = False
        self.is_locked = False
        self._saves_indexes = False


_guards = weakref.WeakSet[Guard]()


def _reset_guards() -> None:
    for guard in _guards:
        guard.reset_after_fork()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_reset_guards)
