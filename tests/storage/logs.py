"""Helpers for the tests of a node's log, which is the base class of the library's."""

from __future__ import annotations

from cute_logger.storage import Batch, LogConfig, LogState, Record, build_batch, encode_records
from cute_logger.storage.filesystem import FileSystem
from cute_logger.storage.log.log import Log
from cute_logger.storage.log.verify import VerifyCursor

FOLDER = "/log"
CONFIG = LogConfig(segment_bytes_max=700, index_interval_bytes=300)
"""A segment holds three of the batches that `append` writes."""
ALL = 10**9


def open_log(files: FileSystem, checkpoint: LogState | None = None) -> Log:
    return Log.open(FOLDER, CONFIG, files=files, vouched=checkpoint)


def batch_at(offset: int, chain: bytes) -> Batch:
    """Return a batch of one record. Keys alternate, and the timestamp is the offset."""
    record = Record(b"%100d" % offset, key=b"%d" % (offset % 2))
    return build_batch(
        encode_records([record]),
        count=1,
        base_offset=offset,
        timestamp=offset,
        max_timestamp=offset,
        chain=chain,
    )


def next_batches(log: Log, count: int) -> list[Batch]:
    batches, chain = [], log.last_digest
    for offset in range(log.log_end_offset, log.log_end_offset + count):
        batches.append(batch_at(offset, chain))
        chain = batches[-1].digest()
    return batches


def append(log: Log, count: int) -> list[Batch]:
    batches = next_batches(log, count)
    log.append(batches)
    return batches


def verified_batches(log: Log) -> list[Batch]:
    """Return all batches in the files, after a check of their hash chain."""
    cursor, found = VerifyCursor(), []
    while cursor.offset < log.log_end_offset:
        cursor, batches = log.read_verified(cursor, ALL)
        found += batches
    return found


def offsets(log: Log) -> list[int]:
    """Return the offsets of all records, after a check of their values and of the hash chain."""
    verified_batches(log)
    records = list(log.records())
    assert all(int(record.value) == record.offset for record in records)
    return [record.offset for record in records]
