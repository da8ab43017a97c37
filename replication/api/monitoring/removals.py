"""Counting the records that each group loses to a trim, or to the deletion of a stream.

Apply only copies what it is about to change. The groups are visited afterwards, in steps: a stream
can have 100,000, and the offset of a group on a pattern may have to be read from a file.
"""

from __future__ import annotations

import asyncio
import copy
import logging
from collections import deque
from collections.abc import Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from typing import Final, TypeAlias

from cute_logger.common.rate_limit import rate_limited
from cute_logger.storage.batches.batch import Batch

from ....common.partitions import order_patterns
from ...errors import NotReady
from ...model.partitions import partitions_of
from ...model.patterns import compile_patterns
from ...runtime.steps import in_steps, next_step
from ...state.commands import DeleteStream, TrimStream
from ...state.machine import StateMachine
from ...state.positions import Position
from ...state.segment_table import Segments
from ...state.stream import Stream
from ...streams.global_order.positions import GlobalPosition, offset_bounds
from ..reads import Reads
from ..writes import Writes
from .extents import records_between
from .losses import GroupLosses
from .waiting_times import READ_ERRORS, cursor_of

logger = logging.getLogger(__name__)

QUEUED_ROWS_MAX: Final = 1_500_000
"""Bound on the copies that wait, in positions; each takes about 40 bytes."""
_STREAM_ROWS: Final = 20
"""Size of a stream's copy, in positions."""
_POSITIONS_PER_STEP: Final = 500
_PATTERNS_PER_STEP: Final = 100
_READ_S: Final = 1.0

_ByGroup: TypeAlias = Mapping[str, Position]


@dataclass(slots=True)
class _Removal:
    """A stream and its groups, just before the records below `end` were removed."""

    stream: Stream
    end: int
    positions: _ByGroup
    lost_jobs: Mapping[str, int]
    """The loss of each group of workers."""
    patterns: Mapping[str, _ByGroup]
    newest: list[Batch]
    """The stream's cached batches, which the files may not have yet."""
    is_leader: bool

    @property
    def rows(self) -> int:
        return _STREAM_ROWS + len(self.positions) + len(self.newest) + len(self.stream.segments)


class RemovalWatcher:
    """Observes apply, and reports to `GroupLosses`. A replay after a restart reports nothing."""

    def __init__(
        self, machine: StateMachine, reads: Reads, writes: Writes, losses: GroupLosses
    ) -> None:
        self._machine = machine
        self._reads = reads
        self._writes = writes
        self._losses = losses
        self._queue: deque[tuple[_Removal, int]] = deque()
        """The removals that are not counted yet, each with its share of `_queued_rows`."""
        self._queued_rows = 0
        self._task: asyncio.Task[None] | None = None
        self._patterns: dict[str, _ByGroup] = {}
        self._patterns_index = -1
        """Applied index at which `_patterns` was copied; the trims of one entry share the copy."""

    @property
    def is_counting(self) -> bool:
        return self._task is not None and not self._task.done()

    def cancel(self) -> None:
        if self._task is not None:
            self._task.cancel()

    # ---- in apply

    def before_removal(self, stream: Stream, command: TrimStream | DeleteStream) -> None:
        if not self._reads.is_synced:
            return
        if isinstance(command, TrimStream):
            positions = self._machine.groups.position_table.copy_of(stream.name)
            self._enqueue(stream, command.before, positions)
            return
        # A stream's own positions are deleted with it, so only groups on patterns lose records.
        for name in partitions_of(self._machine.streams, stream.name):
            partition = self._machine.streams[name]
            self._enqueue(partition, partition.next_offset, {})

    def _enqueue(self, stream: Stream, end: int, positions: _ByGroup) -> None:
        is_leader = self._writes.knows_all()
        has_patterns = is_leader and bool(self._machine.groups.position_table.patterns)
        if end <= stream.oldest_offset or not (positions or has_patterns):
            return
        if self._queued_rows >= QUEUED_ROWS_MAX:
            extra = rate_limited(stream=stream.name)
            logger.warning("too many trims to count the groups' losses", extra=extra)
            return
        rows = self._copy_patterns() if has_patterns else 0
        before = copy.copy(stream)
        before.segments = Segments(stream.segments)
        removal = _Removal(
            before,
            end,
            positions,
            self._lost_jobs(stream, end, positions),
            self._patterns if has_patterns else {},
            list(self._machine.cache.of(stream.id)) if has_patterns else [],
            is_leader,
        )
        rows += removal.rows
        self._queue.append((removal, rows))
        self._queued_rows += rows
        if not self.is_counting:
            self._task = asyncio.get_running_loop().create_task(self._count_queued())

    def _copy_patterns(self) -> int:
        """Update `_patterns`, and return the number of positions that this has copied."""
        if self._patterns_index == self._machine.applied_index:
            return 0
        table = self._machine.groups.position_table
        self._patterns = {name: table.copy_of(name) for name in table.patterns}
        self._patterns_index = self._machine.applied_index
        return sum(map(len, self._patterns.values()))

    def _lost_jobs(self, stream: Stream, end: int, positions: _ByGroup) -> dict[str, int]:
        jobs = self._machine.groups.jobs
        groups: Iterable[str] = positions
        if jobs.queue_count < len(positions):
            groups = [group for group, name in jobs.queue_keys() if name == stream.name]
        lost = {}
        for group in groups:
            if (queue := jobs.find(group, stream.name)) is not None:
                lost[group] = records_between(stream, queue.read_to, end)
                if reached := queue.unfinished(stream.oldest_offset, min(end, queue.read_to)):
                    _, _, open_count = reached
                    lost[group] += open_count
        return lost

    # ---- afterwards

    async def _count_queued(self) -> None:
        while self._queue:
            removal, rows = self._queue.popleft()
            self._queued_rows -= rows
            with suppress(NotReady):  # the node is reloading its state
                await self._count_on_patterns(removal)  # first, while the files still exist
                await self._count_in_stream(removal)
            await next_step()
        self._losses.flush()

    async def _count_in_stream(self, removal: _Removal) -> None:
        async for step in in_steps(removal.positions.items(), _POSITIONS_PER_STEP):
            for group, position in step:
                lost = removal.lost_jobs.get(group)
                if lost is None and position.offset is not None:
                    lost = records_between(removal.stream, position.offset, removal.end)
                self._report(removal, group, removal.stream.name, lost or 0)

    async def _count_on_patterns(self, removal: _Removal) -> None:
        matching = []
        async for names in in_steps(removal.patterns, _PATTERNS_PER_STEP):
            matching += [
                name
                for name in names
                if compile_patterns(order_patterns(name)).match(removal.stream.name)
            ]
        rows = ((name, *row) for name in matching for row in removal.patterns[name].items())
        async for step in in_steps(rows, _POSITIONS_PER_STEP):
            for name, group, position in step:
                if position.offset is not None:
                    offset = await self._offset_of(removal, cursor_of(position))
                    lost = records_between(removal.stream, offset, removal.end)
                    self._report(removal, group, name, lost)

    async def _offset_of(self, removal: _Removal, cursor: GlobalPosition) -> int:
        """Return the offset of `cursor`; if the file is gone, the highest that it can be."""
        stream = removal.stream
        bounds = offset_bounds(stream, cursor, removal.newest, self._machine.applied_index)
        if bounds.low >= min(bounds.high, removal.end):
            return bounds.low
        with suppress(*READ_ERRORS):
            async with asyncio.timeout(_READ_S):
                return await self._reads.order.offset_within(stream, bounds, cursor)
        unread = (row for row in stream.segments if GlobalPosition(row.last_index) >= cursor)
        return min(bounds.high, next((row.end_offset - 1 for row in unread), bounds.high))

    def _report(self, removal: _Removal, group: str, name: str, lost: int) -> None:
        if lost and self._machine.groups.find(group, name) is not None:
            self._losses.add(group, name, lost, is_leader=removal.is_leader)
