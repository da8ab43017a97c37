"""Building blocks of a search: the reader, the predicate, the page, and the scan of batches."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable
from contextlib import AbstractAsyncContextManager
from dataclasses import dataclass, field
from typing import Final, NamedTuple, Protocol, TypeVar

from cute_logger.common.contains import Contains
from cute_logger.storage.batches.batch import BATCH_HEADER_SIZE, Batch
from cute_logger.storage.batches.record import StoredRecord
from cute_logger.storage.batches.text_scan import TextScan
from cute_logger.storage.errors import CorruptBatch
from cute_logger.storage.indexes.values import Source

from ...errors import Unreadable
from ...state.stream import Stream
from ..indexes.tree_content import TreeContent
from ..indexes.uncommitted_entries import STEP_BYTES
from .sieve import Sieve

T = TypeVar("T")

MATCH_BYTES: Final = 2 << 20
"""Bytes of decoded records that a search holds at a time; a compressed batch may be large."""
ON_LOOP_BYTES: Final = 64 << 10
"""Maximum bytes decoded on the event loop; larger reads are decoded on a worker thread."""
VALUE_COST: Final = 16
"""Cost of one extracted value. Work is measured in decompressed bytes, but an array element of two
bytes takes far longer than its size suggests.
"""
JOB_COST: Final = 2 << 20
"""Cost at which a job on the streams thread ends; one batch or record may exceed it."""


class Predicate(Protocol):
    """The predicate that selects a search's records."""

    values_seen: int
    """Number of values that `accepts` has extracted so far."""

    @property
    def sources(self) -> Collection[Source]:
        """The distinct sources that `accepts` may extract values from."""

    def accepts(self, record: StoredRecord) -> bool:
        """Return whether the record matches."""

    def may_be_in(self, body: bytes) -> bool:
        """Return False if a batch with this uncompressed body certainly has no match."""


class Reader(Protocol):
    """The interface through which a search reads batches and runs jobs on worker threads."""

    async def batches(self, stream: Stream, offset: int, bytes_max: int) -> list[Batch]:
        """Return whole batches from `offset`; none if the stream is gone. Raises OffsetTrimmed."""

    @property
    def swaps(self) -> int:
        """Number of times that compaction has replaced a file."""

    def cached(self, stream: Stream, offset: int, bytes_max: int) -> list[Batch]:
        """Like `batches`, but only from memory; empty if they are not cached."""

    async def run(self, job: Callable[[], T]) -> T:
        """Run `job` on the streams thread."""

    async def run_cpu_bound(self, job: Callable[[], T]) -> T:
        """Run a long `job` that touches no files, on a thread that no write waits for."""

    async def yield_to_writes(self) -> None:
        """Pause a long scan between two of its steps, so that it delays no write."""

    def scan_slot(self) -> AbstractAsyncContextManager[None]:
        """Wait until no other scan by fields runs a step, and no write is in flight."""

    async def run_together(self, job: Callable[[], T]) -> T:
        """Like `run` for a short `job`, but batched with others that arrive at the same time."""

    def read_file(self, stream: Stream, offset: int) -> list[Batch]:
        """Return the batch that holds `offset`, if a file has it; on the streams thread.

        Raises OffsetOutOfRange, DamagedBatch.
        """


@dataclass(slots=True)
class FilterCounts:
    """Numbers of segments checked against Bloom filters, and skipped, since the node started."""

    looked_at: int = 0
    skipped: int = 0


class Part(NamedTuple):
    """Some records, and the offset at which to continue; None at the end."""

    records: list[StoredRecord]
    offset: int | None


@dataclass(slots=True)
class Page:
    """The records of one page, and its limits."""

    limit: int
    bytes_max: int
    looks_ahead: bool = True
    """True to look for one more hit than fits, to find out whether there is a next page."""
    records: list[StoredRecord] = field(default_factory=list)
    size: int = 0
    scanned_bytes: int = 0
    """Cost of the scan that filled the page: about its decompressed bytes."""

    @property
    def room(self) -> int:
        """Records that the page may still take."""
        return self.limit - len(self.records)

    @property
    def is_full(self) -> bool:
        return len(self.records) >= self.limit or (self.size >= self.bytes_max and self.size > 0)

    def take(self, record: StoredRecord, size: int) -> bool:
        """Add a record with its `size_of`; False if there is no room for it."""
        if self.records and (len(self.records) >= self.limit or self.size + size > self.bytes_max):
            return False
        self.records.append(record)
        self.size += size
        return True


def index_cached_records(trees: Collection[TreeContent], reader: Reader, end: int) -> None:
    """Add the cached records below offset `end` to the trees' in-memory entries, up to a limit."""
    for tree in trees:
        if (newest := tree.newest) is not None and newest.end < end:
            arrays = sum(each.source.is_array for each in trees)
            bytes_max = 2 * STEP_BYTES // max(2, arrays)
            newest.add_batches(reader.cached(tree.stream, newest.end, bytes_max), bytes_max)


class ScanResult(NamedTuple):
    """The result of one job of a scan."""

    records: list[StoredRecord]
    reached: int
    """Offset at which the scan continues: the next start, or the next end if descending."""
    cost: int


class Hints(NamedTuple):
    """The parts of a predicate that rule records out before they are decoded one by one."""

    contains: Contains | None = None
    sieve: Sieve | None = None
    times: range | None = None

    def candidates(self, batch: Batch, wanted: Predicate) -> tuple[list[StoredRecord], int]:
        """Return the batch's records that may match, and its decompressed size in bytes.

        With an exact sieve, all of them match. Raises CorruptBatch.
        """
        contains, sieve, times = self
        if contains is not None:
            scan = TextScan(batch, contains)
            records, size = scan.records(), scan.size
            if sieve is not None:
                records = [
                    records[at]
                    for at in sieve.candidate_positions([each.value for each in records])
                ]
        else:
            size = len(body := batch.unpacked())
            if sieve is not None:
                records = sieve.records(batch, *batch.rows(body))
            else:
                records = batch.records(body) if wanted.may_be_in(bytes(body)) else []
        if times is not None:
            records = [each for each in records if each.timestamp in times]
        return records, size


NO_HINTS: Final = Hints()


def matches(
    batches: Iterable[Batch],
    offsets: range,
    wanted: Predicate,
    *,
    is_down: bool = False,
    hints: Hints = NO_HINTS,
) -> ScanResult:
    """Scan `batches` for the records within `offsets` that `wanted` accepts.

    The scan stops early once the matches exceed `MATCH_BYTES`, or its cost exceeds `JOB_COST`.

    With `is_down`, `batches` must be newest first, and so is the result. Raises Unreadable.
    """
    is_decided = hints.sieve is not None and hints.sieve.is_exact
    found: list[StoredRecord] = []
    left, size, seen = MATCH_BYTES, 0, wanted.values_seen
    seen_max = seen + JOB_COST // VALUE_COST

    def result(reached: int) -> ScanResult:
        reached = min(max(reached, offsets.start), offsets.stop)
        return ScanResult(found, reached, size + VALUE_COST * (wanted.values_seen - seen))

    for batch in batches:
        if size >= JOB_COST:
            return result(batch.next_offset if is_down else batch.base_offset)
        size += BATCH_HEADER_SIZE
        try:
            records, unpacked_size = hints.candidates(batch, wanted)
        except CorruptBatch:
            continue  # these are the bytes as appended, so no node can decode them
        size += unpacked_size
        for record in reversed(records) if is_down else records:
            if record.offset not in offsets:
                continue
            if is_decided or is_match(wanted, record):
                found.append(record)
                left -= size_of(record)
            if left < 0 or wanted.values_seen >= seen_max:
                return result(record.offset if is_down else record.offset + 1)
    return result(offsets.start if is_down else offsets.stop)


def is_match(wanted: Predicate, record: StoredRecord) -> bool:
    """Return whether the record matches. Raises Unreadable if that cannot be determined."""
    try:
        return wanted.accepts(record)
    except Exception as error:
        raise Unreadable(
            f"cannot extract the indexed values of the record at offset {record.offset}:"
            f" {type(error).__name__}",
            offset=record.offset,
        ) from error


def size_of(record: StoredRecord) -> int:
    size = len(record.key or b"") + len(record.value or b"")
    for name, text in record.headers.items():
        size += len(name) + len(text)
    return size
