"""One node's view of the global order: pattern matching, merges of streams, and gaps."""

from __future__ import annotations

import asyncio
import contextlib
from collections import OrderedDict
from collections.abc import Callable, Hashable, Iterator, Sequence
from functools import partial
from typing import Final, Literal, NamedTuple, Protocol, TypeVar

from cute_logger.common.units import KiB, MiB
from cute_logger.storage.batches.batch import Batch
from cute_logger.storage.errors import DamagedBatch, OffsetOutOfRange
from cute_logger.storage.log.log import search_by_time
from cute_logger.storage.segments.time_search import SearchBudget, SearchPaused

from ... import levels
from ...errors import OffsetTrimmed
from ...model.patterns import Patterns
from ...state.global_order.removals import Removal
from ...state.level_checks import check_level
from ...state.machine import StateMachine
from ...state.stream import Stream, identity_of
from ..disk.stream_files import StreamFiles, search_budget
from .merge import HELD_BYTES_MAX, PIECE_BYTES_MAX, Merge
from .positions import GlobalPosition, OffsetBounds, StreamOffset, narrow_bounds, offset_bounds
from .selections import Selection, Selections

T = TypeVar("T")
K = TypeVar("K")

REMEMBERED: Final = 64
"""Capacity of each LRU cache: offsets by global position, and read-ahead."""
_SPOTS_MAX: Final = 200_000
"""Maximum number of cached offsets, for all positions together."""
_AHEAD_PAGES: Final = 5
"""Pages to read ahead for a sequential reader: each file read costs a thread switch."""
_AHEAD_BYTES_MAX: Final = 24 * MiB
"""Maximum bytes of read-ahead, for all readers together."""
_SEEKS_AT_A_TIME: Final = 100
"""Streams searched per job on the streams thread, which can write nothing meanwhile."""


class Reader(Protocol):
    """The interface for reading single streams; implemented in `api/batch_reads.py`."""

    async def batches(self, stream: Stream, offset: int, bytes_max: int) -> list[Batch]: ...

    async def run(self, job: Callable[[], T]) -> T: ...

    async def read_with_repair(self, stream: Stream, offset: int, job: Callable[[], T]) -> T: ...


class RecordsRemoved(Exception):
    """A trim or a deletion removed records that a read needed. The read must start again."""


class LogGap(NamedTuple):
    """Records that were removed before the reader reached them."""

    stream: str | None
    """Name of the stream that lost the records; None if `why` is `forgotten`."""
    id: str | None
    through: int
    """Raft index of the last removed record."""
    at: int
    """Raft index of the entry that removed the records."""
    why: Literal["trim", "deleted", "forgotten"]


class _ReadAhead(NamedTuple):
    """Batches that were read ahead for one page, cached for the next one."""

    batches: dict[int, list[Batch]]
    size_bytes: int
    swaps: int
    """`BatchCache.swaps` before the read: records compacted away since must not be served."""


class GlobalOrder:
    """Serves reads of the global order from this node's state and files.

    It owns the waiting readers and bounded caches: the streams that match a pattern, the offsets at
    which pages ended, and read-ahead batches. The caches only save work. Read-ahead from before a
    compaction is never served.
    """

    def __init__(self, reader: Reader) -> None:
        self._reader = reader
        self._machine: StateMachine
        self._files: StreamFiles
        self._spots: OrderedDict[GlobalPosition, dict[int, StreamOffset]] = OrderedDict()
        """Each stream's offset, by stream id, for the global positions where pages ended."""
        self._ahead: OrderedDict[GlobalPosition, _ReadAhead] = OrderedDict()
        self._selections: Selections
        self._trimmed: dict[int, tuple[int, int]] = {}
        """Cache for `_trimmed_through`: (log start offset, its result), by stream id."""
        self.waiters: dict[Patterns, dict[asyncio.Future[None], None]] = {}
        """The readers that wait for records, by their patterns."""
        self.is_used = False
        """True once the global order was read; `on_applied` need not be called before."""

    def attach(self, machine: StateMachine, files: StreamFiles) -> None:
        """Serve reads from `machine` and `files` from now on, and wake all waiting readers."""
        self._machine, self._files = machine, files
        self._selections = Selections(machine)
        self._ahead.clear()
        self._wake(lambda _: True)

    @property
    def applied_index(self) -> int:
        return self._machine.applied_index

    def select(
        self, patterns: Patterns, rights: tuple[Hashable, Callable[[str], bool]] | None = None
    ) -> Selection:
        """Return the streams that match. Raises NotReady below feature level 6.

        `rights` restricts them: a predicate on names, preceded by a key that identifies it.
        """
        check_order_level(self._machine)
        self.is_used = True
        if rights is None:
            return self._selections.get(patterns.text, patterns.match, len(patterns.text))
        key, allows = rights
        return self._selections.get(
            (patterns.text, key),
            lambda name: patterns.match(name) and allows(name),
            len(patterns.text),
        )

    def streams(self, patterns: Patterns, after: int = 0) -> list[Stream]:
        """Return the matching streams that have had an append after the Raft entry `after`."""
        return self.select(patterns).appended_after(after)

    def last_index(self, patterns: Patterns) -> int:
        """Return an upper bound on the Raft index of any record in the matching streams."""
        return self.select(patterns).last_index

    async def streams_since(self, streams: Sequence[Stream], timestamp: int) -> list[Stream]:
        """Return the streams that may have a record stamped `timestamp` (ms) or later."""
        found = []
        budget = search_budget()
        first = 0
        while group := streams[first : first + _SEEKS_AT_A_TIME]:
            step = partial(self._lower_bounds_for_time, group, timestamp, budget)
            ends = await self._reader.run(step)
            searched = zip(group, ends, strict=False)
            found += [stream for stream, end in searched if end < stream.next_offset]
            first += len(ends)
        return found

    def _lower_bounds_for_time(
        self, streams: Sequence[Stream], timestamp: int, budget: SearchBudget
    ) -> list[int]:
        """Return, for each stream, an offset below which all records are older; streams thread.

        The list ends early if the budget for one step is used.
        """
        ends = []
        for stream in streams:
            log = self._files.log(stream.id)
            try:
                ends.append(0 if log is None else search_by_time(log, timestamp, None, budget))
            except SearchPaused:
                break
            except DamagedBatch:
                ends.append(0)  # the caller's read has it repaired
        return ends

    # ---- records

    async def merge(
        self,
        streams: Sequence[Stream],
        position: GlobalPosition,
        last_index: int,
        *,
        bytes_max: int,
        is_down: bool = False,
    ) -> Merge:
        """Return a merge of `streams` from `position` to the applied Raft index `last_index`.

        The caller will consume about `bytes_max`. Both this method and the returned merge raise
        RecordsRemoved and Unreadable.
        """
        known = self._spots.get(position, {})
        newest = position.entry if is_down else last_index
        wanted = [each for each in streams if each.first_index <= newest]
        spots = [(each, known[each.id]) for each in wanted if each.id in known]
        spots += await self._seek([each for each in wanted if each.id not in known], position)
        for at, (stream, spot) in enumerate(spots):
            if spot.offset < stream.log_start_offset:
                spots[at] = stream, spot._replace(offset=stream.log_start_offset)
        count = max(1, len(spots))
        size = bytes_max // count + KiB
        if known:
            size = max(size, min(_AHEAD_PAGES * size, HELD_BYTES_MAX // count, PIECE_BYTES_MAX))
        swaps = self._machine.cache.swaps
        ahead = None if is_down else self._ahead.pop(position, None)
        cached = ahead.batches if ahead is not None and ahead.swaps == swaps else {}
        merge = Merge(spots, last_index, self._read, cached, piece_bytes=size, is_down=is_down)
        merge.swaps = swaps
        return merge

    def remember(self, merge: Merge, index: int, *, is_down: bool = False) -> None:
        """Cache where a page ended, at Raft index `index`, so that the next one need not seek."""
        if merge.has_skipped:
            return
        position = GlobalPosition(index if is_down else index + 1)
        _remember(self._spots, position, merge.stream_offsets(index))
        while len(self._spots) > 2 and sum(map(len, self._spots.values())) > _SPOTS_MAX:
            self._spots.popitem(last=False)
        if merge.held_bytes and not is_down:
            _remember(
                self._ahead,
                position,
                _ReadAhead(merge.read_ahead_batches(), merge.held_bytes, merge.swaps),
            )
            while sum([each.size_bytes for each in self._ahead.values()]) > _AHEAD_BYTES_MAX:
                self._ahead.popitem(last=False)

    async def _seek(
        self, streams: Sequence[Stream], position: GlobalPosition
    ) -> list[tuple[Stream, StreamOffset]]:
        machine = self._machine
        brackets = {
            each: offset_bounds(each, position, machine.cache.of(each.id), machine.applied_index)
            for each in streams
        }
        opened = [(each, at) for each, at in brackets.items() if at.low < at.high]
        for first in range(0, len(opened), _SEEKS_AT_A_TIME):
            some = opened[first : first + _SEEKS_AT_A_TIME]
            found = await self._reader.run(partial(self._narrow_all, some, position))
            for (stream, bracket), done in zip(some, found, strict=True):
                job = partial(self._narrow, stream, bracket, position)
                brackets[stream] = done or await self._run_with_repair(stream, bracket.low, job)
        return [(stream, bracket.stream_offset) for stream, bracket in brackets.items()]

    def _narrow_all(
        self, some: list[tuple[Stream, OffsetBounds]], position: GlobalPosition
    ) -> list[OffsetBounds | None]:
        """Narrow each bracket to the offset of `position`, on the streams thread.

        The result is None for a stream whose read failed, and which must be retried separately.
        """
        found: list[OffsetBounds | None] = []
        for stream, bracket in some:
            try:
                found.append(self._narrow(stream, bracket, position))
            except (DamagedBatch, OffsetOutOfRange, RecordsRemoved):
                found.append(None)
        return found

    def _narrow(
        self, stream: Stream, bracket: OffsetBounds, position: GlobalPosition
    ) -> OffsetBounds:
        return narrow_bounds(bracket, stream.id, position, partial(self._stored_batch, stream.id))

    def _stored_batch(self, stream_id: int, offset: int) -> Batch:
        """Return the batch at `offset`, even if trimmed, if a file has it; streams thread only."""
        log = self._files.log(stream_id)
        found = log.read(offset, 1, below_start=True) if log is not None else None
        if not found:
            raise RecordsRemoved
        return found[0]

    async def _run_with_repair(self, stream: Stream, offset: int, job: Callable[[], T]) -> T:
        try:
            return await self._reader.read_with_repair(stream, offset, job)
        except (OffsetTrimmed, OffsetOutOfRange):
            raise RecordsRemoved from None

    async def _read(self, stream: Stream, offset: int, size: int) -> list[Batch]:
        self._check_not_removed(stream)
        if offset < stream.log_start_offset:
            raise RecordsRemoved
        try:
            batches = await self._reader.batches(stream, offset, size)
        except (OffsetTrimmed, OffsetOutOfRange):
            raise RecordsRemoved from None
        if not batches:
            raise RecordsRemoved
        return batches

    def _check_not_removed(self, stream: Stream) -> None:
        if self._machine.streams.get(stream.name) is not stream:
            raise RecordsRemoved

    # ---- gaps

    async def gaps(self, patterns: Patterns, after: int, until: int) -> list[LogGap]:
        """Return the removals from matching streams that overlap the entries `(after, until]`.

        Raises RecordsRemoved, Unreadable.
        """
        machine = self._machine
        removals = machine.removals
        found = [
            self._to_gap(each)
            for each in removals.deletions_after(after)
            if each.since <= until and patterns.match(each.name)
        ]
        if (old := removals.summarize_evicted(patterns, after, until)) is not None:
            found.append(LogGap(None, None, old.through, old.at, "forgotten"))
        trims = [
            (stream, trim, stream.log_start_offset)
            for stream in (self.streams(patterns, after) if removals.trims else ())
            if (trim := removals.trims.get(stream.id)) is not None
            if trim.through > after and trim.since <= until
        ]
        for stream, trim, start in trims:
            through = await self._trimmed_through(stream, trim, start)
            if through > after:
                found.append(self._to_gap(trim)._replace(through=through))
        return sorted(found, key=lambda gap: gap.through)

    def emptied(self, patterns: Patterns, until: int) -> Iterator[str]:
        """Yield the matching streams that had records up to entry `until`, and were deleted once
        trims had emptied them; the latest deletion first.
        """
        for each in self._machine.removals.deletions_after(0):
            if each.at != each.deleted_at and each.since <= until and patterns.match(each.name):
                yield each.name

    def _to_gap(self, removal: Removal) -> LogGap:
        why: Literal["trim", "deleted"] = "deleted" if removal.at == removal.deleted_at else "trim"
        identity = identity_of(self._machine.cluster_id, removal.stream_id)
        return LogGap(removal.name, identity, removal.through, removal.at, why)

    async def _trimmed_through(self, stream: Stream, trim: Removal, start: int) -> int:
        """Return the Raft index of the last trimmed record, the one at offset `start - 1`.

        `trim` has only the Raft index of the last record in that segment.
        """
        row = stream.segments.row_at(start - 1)
        if row is None or row.end_offset == start:
            return trim.through
        known = self._trimmed.get(stream.id)
        if known is None or known[0] != start:
            newest = self._machine.cache.newest(stream.id, start - 1, 1)
            job = partial(self._stored_batch, stream.id, start - 1)
            batch = newest[0] if newest else await self._run_with_repair(stream, start - 1, job)
            known = start, next(index for end, index, _ in batch.places() if end >= start)
            if len(self._trimmed) > 2 * len(self._machine.removals.trims):
                self._trimmed.clear()  # most are of deleted streams
            self._trimmed[stream.id] = known
        return known[1]

    # ---- waiting

    async def wait(self, patterns: Patterns, after: int, timeout_s: float) -> None:
        """Wait up to `timeout_s` until a matching stream has had records after entry `after`."""
        if self.select(patterns).appended_index > after:
            return
        if any(patterns.match(each.name) for each in self._machine.removals.deletions_after(after)):
            return
        waiter = asyncio.get_running_loop().create_future()
        waiters = self.waiters.setdefault(patterns, {})
        waiters[waiter] = None
        try:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(timeout_s):
                    await waiter
        finally:
            del waiters[waiter]
            if not waiters:
                del self.waiters[patterns]

    def on_applied(self) -> None:
        """Wake the readers of the streams that the entries just applied have changed."""
        self._selections.record_changes()
        if self.waiters and (changed := self._machine.changed):
            self._wake(lambda patterns: any(map(patterns.match, changed)))

    def _wake(self, is_due: Callable[[Patterns], bool]) -> None:
        for patterns, waiters in self.waiters.items():
            if is_due(patterns):
                for waiter in waiters:
                    if not waiter.done():
                        waiter.set_result(None)


def check_order_level(machine: StateMachine) -> None:
    """Raise NotReady until all members support the global order (feature level 6)."""
    check_level(machine, levels.GLOBAL_ORDER, "the global order")


def _remember(table: OrderedDict[K, T], key: K, value: T) -> None:
    table[key] = value
    table.move_to_end(key)
    if len(table) > REMEMBERED:
        table.popitem(last=False)
