"""Building blocks of a search: the reader, the predicate, the page, and the scan of batches."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Callable, Collection, Iterable, Sequence
from contextlib import AbstractAsyncContextManager
from dataclasses import dataclass, field
from math import inf
from typing import Final, Protocol, TypeAlias

from cute_logger.common.type_mismatch import TypeMismatch
from cute_logger.storage.batches.batch import Batch
from cute_logger.storage.batches.codec import CODEC_KAFKA
from cute_logger.storage.batches.kafka import decompressed_size
from cute_logger.storage.batches.record import StoredRecord
from cute_logger.storage.batches.runs import RUN_BATCHES_MIN, join_runs
from cute_logger.storage.batches.scanned_rows import ScannedRows
from cute_logger.storage.errors import CorruptBatch
from cute_logger.storage.indexes.values import Source

from ...errors import Unreadable
from ...state.stream import Stream
from ..indexes.tree_content import TreeContent
from ..indexes.uncommitted_entries import STEP_BYTES
from .sieve import Sieve

MATCH_BYTES: Final = 2 << 20
"""Bytes of decoded records that a search holds at a time; a compressed batch may be large."""
ON_LOOP_BYTES: Final = 64 << 10
"""Maximum bytes decoded on the event loop; larger reads are decoded on a worker thread."""
VALUE_COST: Final = 16
"""Cost of one extracted value. Work is measured in decompressed bytes, but an array element of two
bytes takes far longer than its size suggests.
"""
RECORD_BYTES: Final = 200
"""Memory overhead of a decoded record."""
JOB_COST: Final = 2 << 20
"""Cost at which a step of a scan ends; one batch or record may exceed it."""
_PIECE_BYTES: Final = 160 << 10
"""Bytes of a batch after which the limits of its page and its step are checked."""
_ARRAY_WEIGHT: Final = 4
_BATCH_WEIGHT: Final = 256
_SIEVED_FROM: Final = 3
"""Number of records from which a sieve is faster than testing each of them."""

OnRead: TypeAlias = Callable[[Sequence[Batch], Iterable[int]], None]
"""Gets consecutive batches in either order, and some offsets in them; on any thread."""


class Predicate(Protocol):
    """The predicate that selects a search's records."""

    values_seen: int
    """Number of values that `accepts` has extracted so far."""

    @property
    def sources(self) -> Collection[Source]:
        """The distinct sources that `accepts` may extract values from."""

    @property
    def sieve(self) -> Sieve | None:
        """A faster test for whole batches, if there is one."""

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

    async def run[T](self, job: Callable[[], T]) -> T:
        """Run `job` on the streams thread."""

    async def run_in_turn[T](self, job: Callable[[], T]) -> T:
        """Like `run`, for a `job` that may be long: the thread has only a few such at a time."""

    async def run_cpu_bound[T](self, job: Callable[[], T]) -> T:
        """Run a long `job` that touches no files, on a thread that no write waits for."""

    async def yield_to_writes(self) -> None:
        """Pause a long scan between two of its steps, so that it delays no write."""

    async def run_together[T](self, job: Callable[[], T]) -> T:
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


class Budget(Protocol):
    """A page's share of the node's time and memory, and of its caller's quota."""

    has_quota: bool
    """True if `charge` can make the node refuse the caller's next request."""
    mismatches: set[TypeMismatch]
    """The terms that have missed a value of the page's range because of its type."""

    @property
    def step_cost(self) -> int:
        """Cost at which the next step should end."""

    def expect(self, records: int) -> None:
        """Announce how many records are left to scan; long scans have their own queues."""

    def turn(self) -> AbstractAsyncContextManager[None]:
        """Wait until the page may read the batches of one step."""

    async def run[T](self, job: Callable[[], T], weight: int) -> T:
        """Run a step of this `weight_of` that touches no files, once it has a slot."""

    async def run_on_files[T](self, job: Callable[[], T]) -> T:
        """Run a step on the streams thread, once it has a slot."""

    def charge(self, cost: int) -> None:
        """Account for scanned bytes."""

    def hold(self, size: int) -> None:
        """Set the bytes of memory that the page holds; raises if there is no room for them."""


@dataclass(slots=True)
class Page:
    """The records of one page, and its limits."""

    limit: int
    bytes_max: int
    looks_ahead: bool = True
    """True to look for one more hit than fits, to find out whether there is a next page."""
    budget: Budget | None = None
    """None for conditions and look-ups of a key, which must never wait for scans."""
    is_strict: bool = False
    """True to raise for trimmed offsets and undecodable batches, which a search skips."""
    is_sample: bool = False
    """True if it only looks for a type mismatch: it takes turns by `budget`, but is not charged."""
    records: list[StoredRecord] = field(default_factory=list)
    size: int = 0
    values_seen: int = 0
    """Number of values that the page itself has extracted from records."""
    has_refused: bool = False
    scanned_bytes: int = 0
    scanned_bytes_max: float = inf
    """Decompressed bytes that only the page's first batch may exceed."""
    on_read: OnRead | None = None
    """If set, it gets the batch of each record, and that of the last offset of each scan."""

    @property
    def held_bytes(self) -> int:
        """Memory that the results take."""
        return self.size + RECORD_BYTES * len(self.records)

    @property
    def room(self) -> int:
        """Records that the page may still take."""
        return self.limit - len(self.records)

    @property
    def is_full(self) -> bool:
        return (
            self.has_refused or len(self.records) >= self.limit or 0 < self.size >= self.bytes_max
        )

    @property
    def is_done(self) -> bool:
        """True if the current step need not look any further."""
        return self.has_refused if self.looks_ahead else self.is_full

    @property
    def leaves_batch(self) -> bool:
        """True if the current step need not even finish its batch."""
        return self.is_done

    def take(self, record: StoredRecord, size: int) -> bool:
        """Add a record with its `size_of`; False if there is no room for it."""
        if self.records and (len(self.records) >= self.limit or self.size + size > self.bytes_max):
            self.has_refused = True
            return False
        self.records.append(record)
        self.size += size
        return True

    def admits(self, size: int) -> bool:
        """Count a batch of `size` bytes as scanned; False if the page has to end before it."""
        self.scanned_bytes += size
        self.has_refused |= self.scanned_bytes > max(size, self.scanned_bytes_max)
        return not self.has_refused

    def add(self, rows: ScannedRows, numbers: Sequence[int]) -> int | None:
        """Add matching rows; return the offset of the first for which there is no room, if any."""
        for record in map(rows.record, numbers):
            if not self.take(record, size_of(record)):
                return record.offset
        return None

    def sources(self, wanted: Predicate) -> Collection[Source]:
        """Return the sources that are extracted in order to fill the page."""
        return wanted.sources


def index_cached_records(trees: Collection[TreeContent], reader: Reader, end: int) -> None:
    """Add the cached records below offset `end` to the trees' in-memory entries, up to a limit."""
    for tree in trees:
        if (newest := tree.newest) is not None and newest.end < end:
            arrays = sum(each.source.is_array for each in trees)
            bytes_max = 2 * STEP_BYTES // max(2, arrays)
            newest.add_batches(reader.cached(tree.stream, newest.end, bytes_max), bytes_max)


def remainder(offsets: range, at: int, is_down: bool) -> range:
    """Return the part of `offsets` from `at` on, or below `at` if descending."""
    at = min(max(at, offsets.start), offsets.stop)
    return range(offsets.start, at) if is_down else range(at, offsets.stop)


def matches(
    batches: Sequence[Batch],
    offsets: range,
    wanted: Predicate,
    page: Page,
    *,
    is_down: bool = False,
    cost_max: int = JOB_COST,
) -> tuple[int, int]:
    """Add the matches among `offsets` to `page`, until it is full or `cost_max` is spent.

    Return the offset reached (see `remainder`) and the cost. With `is_down`, `batches` must be
    newest first. Raises Unreadable, and CorruptBatch for a strict page.
    """
    size, seen = 0, wanted.values_seen + page.values_seen
    seen_max, reached = seen + JOB_COST // VALUE_COST, None
    scanned: Iterable[Batch] = batches
    if len(batches) >= RUN_BATCHES_MIN and wanted.sieve is not None:
        scanned = join_runs(batches, cost_max, is_down=is_down)
    for batch in scanned:
        if batch.base_offset >= offsets.stop or batch.next_offset <= offsets.start:
            continue
        size += (overhead := batch.overhead)
        sieve = wanted.sieve if batch.count >= _SIEVED_FROM or batch.codec == CODEC_KAFKA else None
        try:
            rows = _plain_rows(batch, wanted) if sieve is None else sieve.rows(batch)
            size += rows.size
            if not page.admits(overhead + rows.size):
                reached = batch.next_offset if is_down else batch.base_offset
            elif rows.rows:
                reached = _add_rows(
                    rows, offsets, wanted, sieve, page, is_down=is_down, seen_max=seen_max
                )
        except CorruptBatch:  # these are the bytes as appended, so no node can decode them
            if page.is_strict:
                raise
        is_spent = size >= cost_max or wanted.values_seen + page.values_seen >= seen_max
        if reached is None and (is_spent or page.is_done):
            reached = batch.base_offset if is_down else batch.next_offset
        if reached is not None:
            break
    else:
        reached = offsets.start if is_down else offsets.stop
    return reached, size + VALUE_COST * (wanted.values_seen + page.values_seen - seen)


def _add_rows(
    rows: ScannedRows,
    offsets: range,
    wanted: Predicate,
    sieve: Sieve | None,
    page: Page,
    *,
    is_down: bool,
    seen_max: int,
) -> int | None:
    """Add one batch's matches in pieces; return the offset reached if some rows are left."""
    stored = rows.offsets
    left = range(bisect_left(stored, offsets.start), bisect_left(stored, offsets.stop))
    left = left[::-1] if is_down else left
    count = _PIECE_BYTES // max(rows.size // rows.batch.count, RECORD_BYTES) or 1
    if len(left) > 1 and any(each.is_array for each in page.sources(wanted)):
        count = count // VALUE_COST or 1

    def check_types(number: int) -> None:
        seen = wanted.values_seen
        is_match(wanted, rows.record(number))
        wanted.values_seen = seen  # a report adds nothing to the page's cost

    while left:
        numbers = left[:count] if sieve is None else sieve.select(rows, left[:count], check_types)
        if sieve is None or not sieve.is_exact:
            numbers = [each for each in numbers if is_match(wanted, rows.record(each))]
        if numbers and (refused := page.add(rows, numbers)) is not None:
            return refused + is_down
        left = left[count:]
        if left and (page.leaves_batch or wanted.values_seen + page.values_seen >= seen_max):
            return stored[left[0]] + is_down
    return None


def _plain_rows(batch: Batch, wanted: Predicate) -> ScannedRows:
    body = bytes(batch.unpacked())
    return ScannedRows.of(batch, len(body), batch.records(body) if wanted.may_be_in(body) else ())


def weight_of(size: int, sources: Collection[Source]) -> int:
    """Return the work of extracting `sources` from `size` bytes, at worst 0.5 µs a unit."""
    return size * max(1, sum([_ARRAY_WEIGHT if each.is_array else 1 for each in sources]))


def unpacked_size(batches: Sequence[Batch]) -> int:
    """Return about the decompressed size of `batches`; beyond ON_LOOP_BYTES, a lower bound."""
    size = sum([_BATCH_WEIGHT + each.size for each in batches])
    for batch in batches:
        if size > ON_LOOP_BYTES:
            break
        try:
            if batch.codec == CODEC_KAFKA:
                size += max(decompressed_size(batch.body, ON_LOOP_BYTES), batch.count)
            elif batch.codec:
                size += len(batch.unpacked(ON_LOOP_BYTES))
        except CorruptBatch:
            size += ON_LOOP_BYTES
    return size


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
