"""One node's records on one node's disk: synchronous, one writer, no network, no Raft.

`Log` with `LogConfig`, `Record`, `compact` and the errors is a library by itself: `README.md` shows
it. `DESIGN.md` has a section for each folder.
"""

from __future__ import annotations

from .batches.batch import BATCH_BYTES_MAX, BATCH_HEADER_SIZE, Batch, build_batch, parse_batch
from .batches.record import Record, StoredRecord, decode_records, encode_records, record_size
from .errors import (
    BadCopy,
    CorruptBatch,
    Damaged,
    DamagedBatch,
    FolderLocked,
    IncompleteBatch,
    LogMisuse,
    LogOutdated,
    OffsetOutOfRange,
    Poisoned,
    StorageError,
    UndecodableBatch,
    WrongFormat,
)
from .filesystem import OS_FILES, File, FileSystem
from .library.log import Log, compact
from .log.state import LogConfig, LogState

__all__ = [
    "BATCH_BYTES_MAX",
    "BATCH_HEADER_SIZE",
    "OS_FILES",
    "BadCopy",
    "Batch",
    "CorruptBatch",
    "Damaged",
    "DamagedBatch",
    "File",
    "FileSystem",
    "FolderLocked",
    "IncompleteBatch",
    "Log",
    "LogConfig",
    "LogMisuse",
    "LogOutdated",
    "LogState",
    "OffsetOutOfRange",
    "Poisoned",
    "Record",
    "StorageError",
    "StoredRecord",
    "UndecodableBatch",
    "WrongFormat",
    "build_batch",
    "compact",
    "decode_records",
    "encode_records",
    "parse_batch",
    "record_size",
]
