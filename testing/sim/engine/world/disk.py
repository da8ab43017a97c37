"""A disk that can lose power, tear writes, fail and run full: a `storage.filesystem.FileSystem`.

- Written bytes can be read at once, and survive the end of the process that wrote them.
- A power loss keeps what was synced. Of later writes it keeps a prefix, torn at any byte, or any of
  the 4 KiB pages. Of a folder's unsynced changes of names it keeps none, all, a prefix, or any.
- `stop_after` stops the process between two changes, or in the middle of a write.
- `fail_after` makes one change fail: EIO, after which the bytes of a failed fsync may be gone while
  they can still be read (Rebello et al., "Can Applications Recover from fsync Failures?", USENIX
  ATC 2020), or ENOSPC.
"""

from __future__ import annotations

import errno
import os
from collections.abc import Sequence
from functools import lru_cache
from random import Random

from cute_logger.storage.errors import FolderLocked
from cute_logger.storage.filesystem import Buffer, File, Lock

from .inodes import FileNode, FolderNode

ROOM_BYTES = 1 << 40


class Stopped(BaseException):
    """The process ended in the middle of a change to the disk."""


class SimDisk:
    """One machine's disk. Only one process uses it at a time."""

    def __init__(self, rng: Random) -> None:
        self.stalled_until = 0.0
        """The virtual time before which no job begins or ends."""
        self.delays_s: dict[str, float] = {}
        """Extra seconds per job, by worker thread or "reads"; infinity while such jobs hang."""
        self.is_usable = False
        """True while a job or a recovery runs: the event loop must never touch the disk."""
        self.changes = 0
        """The number of modifying operations so far: writes, syncs and directory changes."""
        self.reads = 0
        self.failures: list[OSError] = []
        """The errors injected into the running process."""
        self.stop_after: int | None = None
        self.fail_after: int | None = None
        self.failure_errno = errno.EIO
        self.loses_on_failure = False
        self.is_full = False
        """True while writes fail with ENOSPC."""
        self.room_bytes = ROOM_BYTES
        """The free space that the disk reports, in bytes."""
        self.size_bytes: int | None = None
        """The size of a small disk, whose free space follows its files instead of `room_bytes`."""
        self._rng = rng
        self._root = FolderNode()
        self._locked: set[str] = set()

    def end_process(self) -> None:
        """Reset the disk after its process has ended: release locks and cancel pending faults."""
        self._locked.clear()
        self.failures.clear()
        self.stop_after = self.fail_after = None

    def lose_power(self) -> None:
        self.end_process()
        self._root = self._root.after_power_loss(self._rng)

    def synced_only(self, *, without: str) -> SimDisk:
        """Return a copy of the disk that contains only synced data, which survives any power loss.

        Files in folders of the name `without` are left out, to save time.
        """
        disk = SimDisk(Random(0))
        disk._root = self._root.synced_only(without)
        disk.is_usable = True
        return disk

    def before_change(self, path: str, *, takes_space: bool = False) -> None:
        """Count a modifying operation before it runs; raise an injected crash or error if due."""
        self.before_access()
        self.changes += 1
        if self.stop_after is not None:
            self.stop_after -= 1
            if self.stop_after < 0:
                raise Stopped
        if self.fail_after is not None:
            self.fail_after -= 1
            if self.fail_after < 0:
                self.fail_after = None
                raise self._make_error(self.failure_errno, path)
        if takes_space and (self.is_full or self._is_used_up()):
            raise self._make_error(errno.ENOSPC, path)

    def before_access(self) -> None:
        assert self.is_usable, "the event loop waits for the disk"

    def _make_error(self, number: int, path: str) -> OSError:
        failure = OSError(number, os.strerror(number), path)
        self.failures.append(failure)
        return failure

    def torn_length(self, size: int) -> int:
        """Return a random number of bytes, up to `size`, that an interrupted write got through."""
        return self._rng.choice((0, size, self._rng.randint(0, size)))

    def open(self, path: str, *, create: bool = False) -> File:
        self.before_access()
        folder, name = self._parent_and_name(path)
        found = folder.names.get(name)
        if create:
            if found is not None:
                raise FileExistsError(errno.EEXIST, os.strerror(errno.EEXIST), path)
            self.before_change(path, takes_space=True)
            found = FileNode()
            folder.change({name: found})
        if not isinstance(found, FileNode):
            raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), path)
        return SimFile(self, path, found)

    def exists(self, path: str) -> bool:
        self.before_access()
        return self._find(path) is not None

    def listdir(self, path: str) -> list[str]:
        self.before_access()
        return sorted(self._folder(path).names)

    def make_folder(self, path: str) -> None:
        self.before_access()
        folder, names = self._root, _parts(path)
        for depth, name in enumerate(names, 1):
            found = folder.names.get(name)
            if found is None:
                self.before_change(path)
                found = FolderNode()
                folder.change({name: found})
                if depth < len(names):
                    folder.sync()
            assert isinstance(found, FolderNode)
            folder = found

    def rename(self, source: str, target: str) -> None:
        folder, name = self._parent_and_name(source)
        target_folder, target_name = self._parent_and_name(target)
        found = self._find_existing(source)
        self.before_change(target)
        if folder is target_folder:
            folder.change({target_name: found, name: None})
        else:  # two changes: a power loss may keep both names, or neither
            target_folder.change({target_name: found})
            folder.change({name: None})

    def remove(self, path: str) -> None:
        folder, name = self._parent_and_name(path)
        self._find_existing(path)
        self.before_change(path)
        folder.change({name: None})

    def remove_folder(self, path: str) -> None:
        found = self._folder(path)
        for name, node in list(found.names.items()):
            if isinstance(node, FolderNode):
                self.remove_folder(f"{path}/{name}")
            else:
                self.remove(f"{path}/{name}")
        folder, name = self._parent_and_name(path)
        self.before_change(path)
        folder.change({name: None})

    def sync_folder(self, path: str) -> None:
        folder = self._folder(path)
        self.before_change(path)
        folder.sync()

    def lock(self, path: str) -> Lock:
        self.before_access()
        if path in self._locked:
            raise FolderLocked(path)
        if self._find(path) is None:
            self.open(path, create=True).close()
        self._locked.add(path)
        return SimLock(self._locked, path)

    def free_bytes(self, path: str) -> int:
        if self.is_full:
            return 0
        if self.size_bytes is None:
            return self.room_bytes
        return max(0, self.size_bytes - self.used_bytes())

    def used_bytes(self, path: str = "") -> int:
        return sum(file.allocated_bytes for _, file in self.files_below(path))

    def _is_used_up(self) -> bool:
        return self.size_bytes is not None and self.used_bytes() >= self.size_bytes

    def disk_bytes(self, path: str) -> int:
        return self.size_bytes or ROOM_BYTES

    def revert(self, path: str, old: SimDisk) -> None:
        """Replace `path` by its durable state on the disk `old`, if it existed there."""
        found = old._find(path)
        if found is not None:
            folder, name = self._parent_and_name(path)
            folder.revert(name, found.synced_only())

    def find_file(self, path: str) -> FileNode | None:
        found = self._find(path)
        return found if isinstance(found, FileNode) else None

    def files_below(self, path: str) -> list[tuple[str, FileNode]]:
        """Return all files under `path` with their paths, sorted."""
        found = self._find(path)
        if isinstance(found, FileNode):
            return [(path, found)]
        names = sorted(found.names) if found is not None else []
        return [each for name in names for each in self.files_below(f"{path}/{name}")]

    def _find(self, path: str) -> FileNode | FolderNode | None:
        node: FileNode | FolderNode | None = self._root
        for name in _parts(path):
            if not isinstance(node, FolderNode):
                return None
            node = node.names.get(name)
        return node

    def _find_existing(self, path: str) -> FileNode | FolderNode:
        found = self._find(path)
        if found is None:
            raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), path)
        return found

    def _folder(self, path: str) -> FolderNode:
        found = self._find_existing(path)
        if not isinstance(found, FolderNode):
            raise NotADirectoryError(errno.ENOTDIR, os.strerror(errno.ENOTDIR), path)
        return found

    def _parent_and_name(self, path: str) -> tuple[FolderNode, str]:
        head, _, name = path.rpartition("/")
        return self._folder(head), name


class SimFile:
    """An open file."""

    def __init__(self, disk: SimDisk, path: str, node: FileNode) -> None:
        self._disk = disk
        self._path = path
        self._node = node
        self._is_closed = False

    def size(self) -> int:
        self._check_access()
        return self._node.size

    def read_at(self, position: int, length: int) -> bytes:
        self._check_access()
        self._disk.reads += 1
        return self._node.read(position, length)

    def write_at(self, position: int, buffers: Sequence[Buffer]) -> None:
        self._check_access()
        data = b"".join(buffers)
        try:
            self._disk.before_change(self._path, takes_space=True)
        except BaseException:
            self._node.write(position, data[: self._disk.torn_length(len(data))])
            raise
        self._node.write(position, data)

    def truncate(self, size: int) -> None:
        self._check_access()
        self._disk.before_change(self._path)
        self._node.truncate(size)

    def sync(self) -> None:
        self._check_access()
        try:
            self._disk.before_change(self._path)
        except OSError:
            if self._disk.loses_on_failure:
                self._node.lose_unsynced()
            raise
        self._node.sync()

    def map(self, length: int) -> memoryview:
        self._check_access()
        return self._node.map(length)

    def close(self) -> None:
        self._is_closed = True

    def _check_access(self) -> None:
        self._disk.before_access()
        assert not self._is_closed, f"{self._path} is closed"


class SimLock:
    def __init__(self, held: set[str], path: str) -> None:
        self._held = held
        self._path = path

    def close(self) -> None:
        self._held.discard(self._path)


@lru_cache(maxsize=4096)
def _parts(path: str) -> tuple[str, ...]:
    return tuple(name for name in path.split("/") if name)
