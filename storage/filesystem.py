"""The interface between the storage layer and the disk.

All of storage reaches the disk through a `FileSystem`, so that a simulated one can lose power, tear
writes and run full. `OS_FILES` is the real one. Files and folders are `str` paths joined with "/".

- Reads and writes take a position; a `File` has no cursor.
- Bytes are not durable before `File.sync`, and a name that was created, renamed or removed is not
  before `FileSystem.sync_folder`.
- A disk failure is an `OSError`, never a short count.
"""

from __future__ import annotations

import errno
import mmap
import os
import shutil
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing, contextmanager, suppress
from typing import Protocol, TypeAlias, runtime_checkable

from ..common.platforms import descriptor_path
from .errors import FolderLocked
from .numbers import clamp
from .platforms import BUFFERS_MAX, lock_file, start_writeback, sync_data, sync_names

Buffer: TypeAlias = bytes | bytearray | memoryview

TEMPORARY_SUFFIX = ".tmp"

_COPY_BYTES = 1024 * 1024
_BLOCK_BYTES = 4096
_FILE_MODE = 0o640
_FOLDER_MODE = 0o750

# Test nodes replace these two, to slow the disk.
_sync = sync_data
_sync_names = sync_names


class File(Protocol):
    """An open file; closing it twice is allowed, using it afterwards is not."""

    def size(self) -> int: ...

    def read_at(self, position: int, length: int) -> bytes:
        """Return `length` bytes from `position`, fewer only where the file ends."""
        ...

    def write_at(self, position: int, buffers: Sequence[Buffer]) -> None:
        """Write `buffers` consecutively; after an OSError any part of them may be written."""
        ...

    def truncate(self, size: int) -> None: ...

    def sync(self) -> None:
        """Make every byte written so far durable, those written through a map too (fdatasync)."""
        ...

    def map(self, length: int) -> memoryview:
        """Return the first `length` bytes as shared, writable memory; the file must be that long.

        Release the view before truncating the file below `length`: an access beyond the end causes
        SIGBUS. For the same reason the bytes must have been written, not merely truncated to:
        filling a hole through a map on a full disk is SIGBUS too, where a write is an OSError.
        """
        ...

    def close(self) -> None: ...


@runtime_checkable
class SupportsWriteback(Protocol):
    """The optional ability of a `File` to send written bytes to the disk before their sync."""

    def start_writeback(self, position: int, length: int) -> None:
        """Begin to write a range to the disk. This may block, and makes nothing durable.

        Treat an OSError like that of `File.sync`, which may not report it again.
        """
        ...


class Lock(Protocol):
    """A file lock, held until it is closed or the process ends."""

    def close(self) -> None: ...


class FileSystem(Protocol):
    """A disk, real or simulated."""

    def open(self, path: str, *, create: bool = False) -> File:
        """Open a file for reading and writing.

        Raises FileExistsError with `create` if it exists, FileNotFoundError without if it does not.
        """
        ...

    def exists(self, path: str) -> bool: ...

    def listdir(self, path: str) -> list[str]:
        """Return the names in a folder, sorted."""
        ...

    def make_folder(self, path: str) -> None:
        """Create a folder and any missing parents.

        The parents' directory entries are made durable; the caller must sync that of `path`.
        """
        ...

    def rename(self, source: str, target: str) -> None:
        """Rename `source` to `target` atomically, replacing it."""
        ...

    def remove(self, path: str) -> None: ...

    def remove_folder(self, path: str) -> None:
        """Remove a folder with everything in it."""
        ...

    def sync_folder(self, path: str) -> None:
        """Sync a folder, making the creations, renames and removals in it durable."""
        ...

    def lock(self, path: str) -> Lock:
        """Take the exclusive lock `path` (a file, created if missing) or raise FolderLocked."""
        ...

    def free_bytes(self, path: str) -> int:
        """Return how many bytes an unprivileged process can still write to the disk of `path`."""
        ...

    def disk_bytes(self, path: str) -> int:
        """Return the total size in bytes of the disk that holds `path`."""
        ...


class FileSystemWrapper:
    """A `FileSystem` that delegates every call to another; subclasses override selected methods."""

    def __init__(self, files: FileSystem) -> None:
        self._files = files

    def open(self, path: str, *, create: bool = False) -> File:
        return self._files.open(path, create=create)

    def exists(self, path: str) -> bool:
        return self._files.exists(path)

    def listdir(self, path: str) -> list[str]:
        return self._files.listdir(path)

    def make_folder(self, path: str) -> None:
        self._files.make_folder(path)

    def rename(self, source: str, target: str) -> None:
        self._files.rename(source, target)

    def remove(self, path: str) -> None:
        self._files.remove(path)

    def remove_folder(self, path: str) -> None:
        self._files.remove_folder(path)

    def sync_folder(self, path: str) -> None:
        self._files.sync_folder(path)

    def lock(self, path: str) -> Lock:
        return self._files.lock(path)

    def free_bytes(self, path: str) -> int:
        return self._files.free_bytes(path)

    def disk_bytes(self, path: str) -> int:
        return self._files.disk_bytes(path)


class OsFile:
    """A `File` of the operating system."""

    def __init__(self, fd: int) -> None:
        self._fd = fd

    def size(self) -> int:
        return os.fstat(self._fd).st_size

    def is_deleted(self) -> bool:
        return os.fstat(self._fd).st_nlink == 0

    def read_at(self, position: int, length: int) -> bytes:
        data = os.pread(self._fd, length, position)
        if len(data) == length or not data:
            return data
        parts = [data]
        missing = length - len(data)
        while missing and data:
            data = os.pread(self._fd, missing, position + length - missing)
            parts.append(data)
            missing -= len(data)
        return b"".join(parts)

    def write_at(self, position: int, buffers: Sequence[Buffer]) -> None:
        for group in _iov_groups(buffers):
            waiting: list[Buffer] = group
            while waiting:
                try:
                    written = os.pwritev(self._fd, waiting, position)
                except OSError as error:
                    raise self._with_file_name(error) from None
                if written <= 0:
                    raise OSError(errno.EIO, "write made no progress (0 bytes written)")
                position += written
                waiting = _unwritten_buffers(waiting, written)

    def truncate(self, size: int) -> None:
        os.ftruncate(self._fd, size)

    def sync(self) -> None:
        try:
            _sync(self._fd)
        except OSError as error:
            raise self._with_file_name(error) from None

    def start_writeback(self, position: int, length: int) -> None:
        try:
            start_writeback(self._fd, position, length)
        except OSError as error:
            raise self._with_file_name(error) from None

    def _with_file_name(self, error: OSError) -> OSError:
        """Add the file's name to `error`: the kernel gives none for calls on a descriptor."""
        with suppress(OSError):
            error.filename = descriptor_path(self._fd)
        return error

    def map(self, length: int) -> memoryview:
        return memoryview(mmap.mmap(self._fd, length))

    def close(self) -> None:
        fd, self._fd = self._fd, -1
        if fd >= 0:
            os.close(fd)


class CollectedFile(OsFile):
    """An `OsFile` that is also closed when it is garbage collected."""

    _closer: _Closer | None = None
    _pid = 0
    _is_finalizing = staticmethod(sys.is_finalizing)  # at exit, the module's names may be gone

    def __init__(self, file: OsFile) -> None:
        """Take over the descriptor of `file`."""
        super().__init__(file._fd)
        self._pid = os.getpid()

    def close(self) -> None:
        if self._closer is None:
            super().close()
        else:
            self._fd = -1
            self._closer = None

    def __del__(self) -> None:
        # A forked daemon closes all descriptors, so there the number may be another file's.
        if not self._is_finalizing() and self._pid == os.getpid():
            # In a reference cycle, the `__del__` of the file's owner may still use it. A new object
            # is released only after all finalizers of that cycle have run.
            self._closer = _Closer(self._fd)


class _Closer(OsFile):
    def __del__(self) -> None:
        with suppress(OSError):
            self.close()


def _iov_groups(buffers: Sequence[Buffer]) -> Iterator[list[Buffer]]:
    """Yield the non-empty buffers in groups that one `pwritev` takes (IOV_MAX)."""
    filled = [buffer for buffer in buffers if len(buffer)]
    for start in range(0, len(filled), BUFFERS_MAX):
        yield filled[start : start + BUFFERS_MAX]


def _unwritten_buffers(buffers: list[Buffer], written: int) -> list[Buffer]:
    """Return what is left of `buffers` after their first `written` bytes."""
    for number, buffer in enumerate(buffers):
        size = len(buffer)
        if written < size:
            return [memoryview(buffer)[written:], *buffers[number + 1 :]]
        written -= size
    return []


def file_size(files: FileSystem, path: str) -> int:
    with closing(files.open(path)) as file:
        return file.size()


@contextmanager
def replace_atomically(files: FileSystem, path: str) -> Iterator[File]:
    """Yield a new file that replaces `path`, atomically and durably, when the block ends."""
    temporary = path + TEMPORARY_SUFFIX
    if files.exists(temporary):
        files.remove(temporary)
    with closing(files.open(temporary, create=True)) as file:
        yield file
        file.sync()  # before the rename, or a power loss may leave the name without the bytes
    files.rename(temporary, path)
    files.sync_folder(os.path.dirname(path))


def rewrite_file(file: File, start: int, end: int) -> None:
    """Write the bytes in [start, end) once more; the caller syncs.

    An earlier process may have failed to sync them. The kernel marks the pages of a failed fsync
    clean: they can be read, but the next fsync succeeds without writing them (Rebello et al., "Can
    Applications Recover from fsync Failures?", USENIX ATC 2020).
    """
    while start < end:
        data = file.read_at(start, min(end - start, _COPY_BYTES))
        file.write_at(start, [data])
        start += len(data)


def read_around_bad_blocks(
    read_at: Callable[[int, int], bytes], position: int, length: int
) -> bytes:
    """Read like `read_at`, with zeros for the blocks that the disk cannot read (EIO).

    The caller's checksums show which data the zeros hit. The file must be long enough.
    """
    try:
        return read_at(position, length)
    except OSError as error:
        if error.errno != errno.EIO:
            raise
    end, parts = position + length, list[bytes]()
    while position < end:
        size = min(end, position - position % _BLOCK_BYTES + _BLOCK_BYTES) - position
        try:
            parts.append(read_at(position, size))
        except OSError as error:
            if error.errno != errno.EIO:
                raise
            parts.append(bytes(size))
        position += size
    return b"".join(parts)


def inherit_owner(path: str) -> None:
    """When running as root, give a newly created file or folder the owner of its parent folder.

    A node runs as a user of its own, and has to open what a command run as root left there.
    """
    if os.geteuid():
        return
    folder = os.stat(os.path.dirname(path) or ".")
    if os.lstat(path).st_uid == 0 and (folder.st_uid or folder.st_gid):
        with suppress(PermissionError):  # a network file system may squash root
            os.chown(path, folder.st_uid, folder.st_gid, follow_symlinks=False)


def make_folders(path: str, mode: int = _FOLDER_MODE) -> None:
    """Create a folder and its missing parents, each with the owner that `inherit_owner` sets.

    The parents' directory entries are made durable; the caller must sync that of `path`.
    """
    missing, above = list[str](), os.path.abspath(path)
    while not os.path.isdir(above):
        missing.append(above)
        above = os.path.dirname(above)
    os.makedirs(path, mode, exist_ok=True)
    for made in reversed(missing):
        inherit_owner(made)
    for parent in missing[1:]:  # callers sync the name of `path` alone
        OS_FILES.sync_folder(os.path.dirname(parent))


def take_lock(path: str, flags: int, *, is_shared: bool) -> Lock:
    """Open the file and flock it, without waiting. Raises FolderLocked, OSError."""
    fd = os.open(path, flags, _FILE_MODE)
    try:
        lock_file(fd, is_shared=is_shared)
    except BlockingIOError:
        os.close(fd)
        raise FolderLocked(path) from None
    except OSError:
        os.close(fd)
        raise
    return OsFile(fd)


class OsFileSystem:
    """The `FileSystem` of the operating system."""

    def open(self, path: str, *, create: bool = False) -> File:
        flags = os.O_RDWR | (os.O_CREAT | os.O_EXCL if create else 0)
        fd = os.open(path, flags, _FILE_MODE)
        if create:
            inherit_owner(path)
        return OsFile(fd)

    def exists(self, path: str) -> bool:
        return os.path.lexists(path)

    def listdir(self, path: str) -> list[str]:
        return sorted(os.listdir(path))

    def make_folder(self, path: str) -> None:
        make_folders(path)

    def rename(self, source: str, target: str) -> None:
        os.replace(source, target)

    def remove(self, path: str) -> None:
        os.unlink(path)

    def remove_folder(self, path: str) -> None:
        shutil.rmtree(path)

    def sync_folder(self, path: str) -> None:
        fd = os.open(path, os.O_RDONLY | os.O_DIRECTORY)
        try:
            _sync_names(fd)
        finally:
            os.close(fd)

    def lock(self, path: str) -> Lock:
        lock = take_lock(path, os.O_RDWR | os.O_CREAT, is_shared=False)
        inherit_owner(path)
        return lock

    def free_bytes(self, path: str) -> int:
        disk = os.statvfs(path)
        return clamp(disk.f_bavail * disk.f_frsize)

    def disk_bytes(self, path: str) -> int:
        disk = os.statvfs(path)
        return clamp(disk.f_blocks * disk.f_frsize)


OS_FILES: FileSystem = OsFileSystem()
