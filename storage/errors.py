"""Everything the storage layer raises by itself; what the disk refuses stays an `OSError`.

    StorageError
    ├── CorruptBatch         these bytes are no batch
    │   ├── IncompleteBatch  they end too early: torn, or not all read yet
    │   └── UnpacksTooLarge  their body decompresses to more than is allowed
    ├── Damaged              a file lacks or garbles bytes that were known durable
    │   └── DamagedBatch     … a batch of a segment: names the offset to repair from
    ├── BadCopy              the bytes offered for a repair do not belong there
    ├── FolderLocked         another process has the folder
    ├── WrongFormat          the folder belongs to another version or another node
    ├── OffsetOutOfRange     outside of what the log holds
    └── Poisoned             an earlier write failed; only reopening helps

A `CorruptBatch` judges bytes, a `Damaged` judges a file. Only code that knows how much of a file
was durable (from a checkpoint, or a later batch) can turn the first into the second.
"""

from __future__ import annotations


class StorageError(Exception):
    """Base of everything the storage layer raises."""


class CorruptBatch(StorageError):
    """The bytes at `position` (of the file `path`, or of a buffer if that is None) are no batch."""

    def __init__(self, path: str | None, position: int, reason: str) -> None:
        super().__init__(f"{path or 'buffer'}, byte {position}: {reason}")
        self.path = path
        self.position = position
        self.reason = reason


class IncompleteBatch(CorruptBatch):
    """The bytes end before the batch at `position` does, but are valid as far as they go."""


class UnpacksTooLarge(CorruptBatch):
    """A compressed body decompresses to more bytes than the caller allows."""


class Damaged(StorageError):
    """The file `path` lacks or garbles, from `position` on, bytes that were known durable.

    Never cut such a file: its contents were acknowledged. Repair it from another copy.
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
        """The number of the damaged log, if a link led there from the one that was read."""


class BadCopy(StorageError):
    """The bytes offered for a repair do not belong at the damaged place; nothing was written."""


class FolderLocked(StorageError):
    """Another process holds the lock file `path`."""

    def __init__(self, path: str) -> None:
        super().__init__(f"{path} is locked by another process")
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


class Poisoned(StorageError):
    """An earlier write or fsync of `path` failed with `cause`; what reached the disk is unknown.

    A second fsync may succeed although the first one's data was dropped (Rebello et al., "Can
    Applications Recover from fsync Failures?", USENIX ATC 2020), so nothing is retried: reopen, and
    trust only what reads back.
    """

    def __init__(self, path: str, cause: BaseException) -> None:
        super().__init__(f"{path}: an earlier write failed: {cause}")
        self.path = path
        self.cause = cause
