"""The storage layer's exceptions. Errors from the disk remain `OSError`.

    StorageError
    ├── CorruptBatch         the bytes are not a valid batch
    │   ├── IncompleteBatch  they are truncated: torn, or not fully read yet
    │   ├── UndecodableBatch their checksum is right, but their body holds invalid records
    │   └── UnpacksTooLarge  their body decompresses to more than is allowed
    ├── Damaged              bytes that were known durable are missing or corrupt
    │   └── DamagedBatch     … a batch of a segment: names the offset to repair from
    ├── LogTooShort          the write-ahead log is readable, but has lost its durable end
    ├── BadCopy              the bytes offered for a repair do not belong there
    ├── FolderLocked         another process has the folder
    ├── WrongFormat          the folder belongs to another version or another node
    ├── OffsetOutOfRange     outside of what the log holds
    ├── LogOutdated          another object has changed the log; only reopening helps
    ├── LogMisuse            the log is closed, read-only, or in the middle of a write
    ├── IndexWriteDeclined   internal: an index file may not be written now
    └── Poisoned             an earlier write failed; only reopening helps

`CorruptBatch` describes bytes, and `Damaged` describes a file. Only code that knows how much of a
file was durable (from a checkpoint, or a later batch) can turn the first into the second.
"""

from __future__ import annotations


class StorageError(Exception):
    """Base class of the storage layer's exceptions."""


class CorruptBatch(StorageError):
    """The bytes at `position` of the file `path` (None: of a buffer) are not a valid batch."""

    def __init__(self, path: str | None, position: int, reason: str) -> None:
        super().__init__(f"{path or 'buffer'}, byte {position}: {reason}")
        self.path = path
        self.position = position
        self.reason = reason


class IncompleteBatch(CorruptBatch):
    """The bytes end before the batch at `position` does, but are valid as far as they go."""


class UndecodableBatch(CorruptBatch):
    """The records from `base_offset` cannot be decoded; a reader can continue at `next_offset`."""

    def __init__(self, reason: str, base_offset: int, next_offset: int) -> None:
        super().__init__(None, 0, reason)
        self.base_offset = base_offset
        self.next_offset = next_offset

    def __str__(self) -> str:
        return (
            f"cannot decode the batch at offsets {self.base_offset} to {self.next_offset - 1}:"
            f" {self.reason}; to skip it, read from offset {self.next_offset}"
        )


class UnpacksTooLarge(CorruptBatch):
    """A compressed body decompresses to more bytes than the caller allows."""


class Damaged(StorageError):
    """Known-durable bytes of the file `path` are missing or corrupt, from `position` on.

    Never truncate such a file: its contents were acknowledged. Repair it from another copy.
    """

    def __init__(self, path: str, position: int, reason: str) -> None:
        super().__init__(f"{path}, byte {position}: {reason}")
        self.path = path
        self.position = position
        self.reason = reason


class DamagedBatch(Damaged):
    """The batch at `offset`, at `position` of the segment `base_offset`, cannot be read."""

    def __init__(
        self, path: str, position: int, reason: str, *, base_offset: int, offset: int
    ) -> None:
        super().__init__(path, position, reason)
        self.base_offset = base_offset
        self.offset = offset
        self.side: int | None = None
        """The id of the damaged staging stream, if the read followed a segment reference."""


class LogTooShort(StorageError):
    """The write-ahead log ends before its end mark. Its files were left as they are."""


class BadCopy(StorageError):
    """The bytes offered for a repair do not fit the damaged range; nothing was written."""


class FolderLocked(StorageError):
    """Another process holds the lock of `path`: a lock file, or the folder of a log."""

    def __init__(self, path: str, reason: str = "is locked by another process") -> None:
        super().__init__(f"{path} {reason}")
        self.path = path


class WrongFormat(StorageError):
    """The folder `path` was written by another version, or for another node."""

    def __init__(self, path: str, reason: str) -> None:
        super().__init__(f"{path}: {reason}")
        self.path = path
        self.reason = reason


class OffsetOutOfRange(StorageError):
    """`offset` is below `log_start_offset` or above `log_end_offset`."""

    def __init__(self, offset: int, log_start_offset: int, log_end_offset: int) -> None:
        super().__init__(f"offset {offset} is outside of [{log_start_offset}, {log_end_offset}]")
        self.offset = offset
        self.log_start_offset = log_start_offset
        self.log_end_offset = log_end_offset


class LogOutdated(StorageError):
    """Another object or process has changed the log. The call changed nothing: open it again."""


class LogMisuse(StorageError, ValueError):
    """The log is closed, read-only, or in the middle of a write. The call changed nothing."""


class IndexWriteDeclined(StorageError):
    """An index file may not be written now. The index catches this, and works from memory."""


class Poisoned(StorageError):
    """An earlier write or fsync of `path` failed with `cause`; what reached the disk is unknown.

    A second fsync may succeed although the first one's data was dropped (Rebello et al., "Can
    Applications Recover from fsync Failures?", USENIX ATC 2020), so nothing is retried: reopen, and
    trust only what reads back.
    """

    def __init__(self, path: str, cause: BaseException) -> None:
        super().__init__(f"{path}: an earlier write failed: {str(cause) or type(cause).__name__}")
        self.path = path
        self.cause = cause
