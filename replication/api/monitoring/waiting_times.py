"""A group's waiting time: the time since its first unprocessed record became due.

The record's time is read from the log, on request. docs/reference/group-monitoring.md defines that
record for each kind of group.
"""

from __future__ import annotations

import asyncio
import re
from collections import OrderedDict
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from functools import partial
from time import thread_time
from typing import Final, NamedTuple, TypeAlias

from cute_logger.common.moments import due_header, due_ms
from cute_logger.common.partitions import order_patterns
from cute_logger.storage.batches.batch import Batch
from cute_logger.storage.errors import StorageError

from ....common.partitions import is_global_order
from ...engine.engine import Engine
from ...errors import ReplicationError
from ...model.patterns import compile_patterns
from ...runtime import clock
from ...runtime.steps import next_step
from ...state.positions import Position
from ...state.stream import Stream
from ...streams.global_order.order import RecordsRemoved, appended_after
from ...streams.global_order.positions import GlobalPosition
from ..decoder import batch_weight
from ..reads import Reads

READ_ERRORS: Final = (ReplicationError, RecordsRemoved, StorageError, OSError)
"""Errors of a read, including TimeoutError. Monitoring continues without its result."""
CACHED_MAX: Final = 20_000
"""Capacity of each cache: records' times, and the first records of patterns."""
_JOBS_PER_STEP: Final = 1_000
_SEARCHES_MAX: Final = 8
_WIDE_STREAMS: Final = 200
"""Number of streams with unread records from which the searches of a pattern are rate-limited."""
_WIDE_STREAMS_PER_S: Final = 300
_WIDE_BURST_S: Final = 60.0
_WITHIN: Final = re.compile(r"[0-9]{19}/([0-9]{19}(?:\.[0-9]{19}){3})")
"""The metadata of a commit in the middle of a Raft entry."""

_Search: TypeAlias = tuple[str, GlobalPosition]


class WaitUnknown(Exception):
    """A read failed, or the budget for reads is used up."""


class ReadBudget:
    """The time that one request may spend on reads."""

    def __init__(self, seconds: float, cpu_seconds: float) -> None:
        self._left_s = seconds
        self._left_cpu_s = cpu_seconds

    @property
    def is_spent(self) -> bool:
        return self._left_s <= 0 or self._left_cpu_s <= 0

    @asynccontextmanager
    async def reading(self) -> AsyncIterator[None]:
        """Charge the block's time. Raises WaitUnknown if it fails, or no time is left."""
        if self.is_spent:
            raise WaitUnknown
        began_at = clock.now()
        began_cpu_s = thread_time()
        try:
            async with asyncio.timeout(self._left_s):
                yield
        except READ_ERRORS as error:
            raise WaitUnknown from error
        finally:
            self._left_s -= clock.now() - began_at
            self._left_cpu_s -= thread_time() - began_cpu_s


class Unprocessed(NamedTuple):
    """A group's first unprocessed record. Times are in ms since the epoch."""

    stream: str
    stream_id: int
    offset: int
    appended_at: int
    due_at: int

    def wait_ms(self, now_ms: int) -> int:
        return max(0, now_ms - self.due_at)


class _Lookup(NamedTuple):
    """The result of looking for a record in one batch."""

    record: Unprocessed | None
    """None if compaction has removed the rest of the batch."""
    next_offset: int


class WaitingTimes:
    """Finds first unprocessed records. They are cached, so a group that stands still is free."""

    def __init__(self, reads: Reads, engine: Engine) -> None:
        self._reads = reads
        self._machine = engine.machine
        self._clocks = engine.clocks
        self._lookups: OrderedDict[tuple[int, int, int, bool], _Lookup] = OrderedDict()
        """Results by stream id, its number of compactions, offset, and whether it is a job."""
        self._found: OrderedDict[_Search, Unprocessed] = OrderedDict()
        self._searches: dict[_Search, asyncio.Task[Unprocessed | None]] = {}
        self._wide_paid_at = 0.0
        """Time at which the wide searches so far are within their rate."""

    async def first_unprocessed(
        self, group: str, name: str, budget: ReadBudget
    ) -> Unprocessed | None:
        """Return the record that waits in a partition or on a pattern, if any.

        Raises WaitUnknown, NotReady.
        """
        groups = self._machine.groups
        queue = groups.jobs.find(group, name)
        if queue is not None and len(queue.open) > _JOBS_PER_STEP:
            await next_step()  # the search may visit every open job
        position = groups.find(group, name)
        if position is None:
            return None
        if is_global_order(name):
            return await self._first_on_pattern(name, cursor_of(position), budget)
        stream = self._machine.streams[name]
        if queue is None:
            return await self._first_from(stream, position.offset or 0, budget, is_job=False)
        offset = queue.first_waiting(groups.now(self._clocks.log_ms()), stream.log_start_offset)
        return await self._first_from(stream, offset, budget, is_job=offset in queue.open)

    # ---- one stream

    async def _first_from(
        self, stream: Stream, offset: int, budget: ReadBudget, *, is_job: bool
    ) -> Unprocessed | None:
        """Return the first retained record from `offset` on."""
        offset = max(offset, stream.log_start_offset)
        while offset < stream.next_offset:
            key = stream.id, stream.segments.swaps, offset, is_job
            lookup = self._lookups.get(key)
            if lookup is None:
                async with budget.reading():
                    lookup = await self._look_up(stream, offset, is_job=is_job)
            _remember(self._lookups, key, lookup)
            if lookup.record is not None:
                return lookup.record
            offset = lookup.next_offset
        return None

    async def _look_up(self, stream: Stream, offset: int, *, is_job: bool) -> _Lookup:
        batches = await self._reads.batches(stream, offset, 1)
        if not batches:
            raise RecordsRemoved
        batch = batches[0]
        due_at: int | None = batch.timestamp
        if is_job or not batch.is_dense:
            decode = partial(_due_time, batch, offset, is_job=is_job)
            due_at = await self._reads.decoder.run(batch_weight(batch), decode)
        if due_at is None:
            return _Lookup(None, batch.next_offset)
        record = Unprocessed(stream.name, stream.id, offset, batch.timestamp, due_at)
        return _Lookup(record, batch.next_offset)

    # ---- patterns

    async def _first_on_pattern(
        self, name: str, cursor: GlobalPosition, budget: ReadBudget
    ) -> Unprocessed | None:
        known = self._found.get((name, cursor))
        if known is not None and self._is_retained(known):
            _remember(self._found, (name, cursor), known)
            return known
        async with budget.reading():
            selection = await self._reads.order.prepare(compile_patterns(order_patterns(name)))
            if selection.appended_index < cursor.entry:
                return None
            return await self._join_search(name, cursor)

    async def _join_search(self, name: str, cursor: GlobalPosition) -> Unprocessed | None:
        key = name, cursor
        if key not in self._searches:
            if len(self._searches) >= _SEARCHES_MAX:
                raise WaitUnknown
            self._searches[key] = asyncio.create_task(self._search(name, cursor))
            self._searches[key].add_done_callback(partial(self._on_searched, key))
        # A search of many streams outlasts a request; a later request then finds its result.
        search = self._searches[key]
        await asyncio.wait([search])
        return search.result()

    def _on_searched(self, key: _Search, search: asyncio.Task[Unprocessed | None]) -> None:
        del self._searches[key]
        if not search.cancelled() and search.exception() is None and (found := search.result()):
            _remember(self._found, key, found)

    def _is_retained(self, record: Unprocessed) -> bool:
        stream = self._machine.streams.get(record.stream)
        if stream is None or stream.id != record.stream_id:
            return False
        return record.offset >= stream.oldest_offset

    async def _search(self, name: str, cursor: GlobalPosition) -> Unprocessed | None:
        order = self._reads.order
        selection = await order.prepare(compile_patterns(order_patterns(name)))
        last_index = order.applied_index
        self._admit_search(len(await appended_after(selection, cursor.entry - 1)))
        merge = await order.merge(selection, cursor, last_index, bytes_max=1)
        while (part := await merge.take()) is not None:
            if part.batch.count:
                at = part.batch.timestamp
                offset = max(part.start, part.stream.oldest_offset)
                return Unprocessed(part.stream.name, part.stream.id, offset, at, at)
        return None

    def _admit_search(self, stream_count: int) -> None:
        """Raise WaitUnknown if a search of so many streams exceeds the rate limit."""
        if stream_count < _WIDE_STREAMS:
            return
        begins_at = max(self._wide_paid_at, clock.now())
        if begins_at > clock.now() + _WIDE_BURST_S:
            raise WaitUnknown
        self._wide_paid_at = begins_at + stream_count / _WIDE_STREAMS_PER_S


def cursor_of(position: Position) -> GlobalPosition:
    """Return the position in the global order at which a group on a pattern resumes."""
    cursor = GlobalPosition((position.offset or 0) + 1)
    if within := _WITHIN.fullmatch(position.metadata):
        return max(cursor, GlobalPosition(*map(int, within[1].split("."))))
    return cursor


def _due_time(batch: Batch, offset: int, *, is_job: bool) -> int | None:
    """Return when the batch's first record from `offset` on is due; None if there is none."""
    record = next(batch.records_from(offset, few=True), None)
    if record is None:
        return None
    if is_job and (header := due_header(record.headers)) is not None:
        with suppress(ValueError):  # such a job is due at once
            return max(batch.timestamp, due_ms(record.headers[header]))
    return batch.timestamp


def _remember[K, V](cache: OrderedDict[K, V], key: K, value: V) -> None:
    cache[key] = value
    cache.move_to_end(key)
    if len(cache) > CACHED_MAX:
        cache.popitem(last=False)
