"""Reading ahead in a topic for its workers: the partitions' next records, in commit order.

Apply orders a key's jobs as they are offered (`state/jobs/turns.py`). So a record with a key is
offered only together with all earlier records of the partitions that its group works.
"""

from __future__ import annotations

import asyncio
from bisect import bisect_left
from collections.abc import Awaitable, Callable, Iterable
from dataclasses import dataclass, field
from heapq import heapify, heappop, heapreplace
from typing import Final, NamedTuple, TypeAlias
from weakref import WeakKeyDictionary, WeakValueDictionary

from ...common.partitions import topic_of
from ...common.units import KiB, MiB
from ...storage.batches.batch import Batch
from ..engine.engine import Engine
from ..errors import unknown_stream
from ..model.partitions import partitions_of
from ..state.commands import JobRun, OfferTopicJobs
from ..state.jobs.queue import JobQueue
from ..state.stream import Stream
from .reads import Reads
from .writes import Writes

AHEAD_MIN: Final = 200
"""Minimum number of records in one offer, for each partition, if it has that many."""
AHEAD_MAX: Final = 5_000
"""Maximum number of records in one offer, and in all those added to an entry."""
READ_BYTES: Final = 256 * KiB
FIRST_READ_BYTES: Final = 4 * KiB
"""Size of a partition's first read in a merge. Each further one doubles, up to `READ_BYTES`."""
MERGED_BYTES_MAX: Final = 2 * MiB
"""Stored size of the records at which a merge ends."""
JOINING_MS: Final = 5_000
"""Time after a group's first request in a partition in which it may be about to ask the others."""

OfferRows: TypeAlias = list[tuple[int, int, int]]
"""The `records` of an offer."""
ReadRows: TypeAlias = Callable[[Stream, int, int], Awaitable[tuple[OfferRows, int]]]
"""Returns rows for up to a number of records from an offset on, and their end offset."""


class _Commit(NamedTuple):
    """The records of a partition that were appended together."""

    position: tuple[int, int]
    """Raft index, and number of the batch in that entry."""
    end: int
    records_max: int
    size_bytes: int


@dataclass(slots=True)
class _Cursor:
    """The place of a merge in one partition."""

    stream: Stream
    offset: int
    end: int
    """The high watermark when the merge began: other partitions' later commits are unknown."""
    room: int
    read_bytes: int = FIRST_READ_BYTES
    commits: list[_Commit] = field(default_factory=list)
    """The commits that are read but not merged, the next one last."""


class TopicOffers:
    """Proposes `OfferTopicJobs`, one at a time for each group and topic."""

    def __init__(self, engine: Engine, writes: Writes, reads: Reads, read_rows: ReadRows) -> None:
        self._machine = engine.machine
        self._clocks = engine.clocks
        self._writes = writes
        self._reads = reads
        self._read_rows = read_rows
        self._locks = WeakValueDictionary[tuple[str, str], asyncio.Lock]()
        self._full = WeakKeyDictionary[JobQueue, int]()
        """The `read_to` at which a full queue has had its topic's next record."""

    async def offer(
        self, group: str, stream: Stream, offset: int, timeout_s: float
    ) -> list[JobRun]:
        """Offer the topic's next records, unless `offset` of `stream` is offered meanwhile.

        Return the runs that were enqueued. Raises OffsetTrimmed, and what `Writes.call` raises.
        """
        groups = self._machine.groups
        async with self._locks.setdefault((group, topic_of(stream.name)), asyncio.Lock()):
            if groups.next_to_offer(group, stream) > offset:
                return []
            runs = await self._merge(group, stream)
            if not runs:
                return []
            await self._add_rows(runs)
            command = OfferTopicJobs(group, runs, self._writes.wall_ms())
            size = 16 * sum(1 + len(run.records) for run in runs)
            count = await self._writes.call(command, timeout_s, body_bytes=size)
            return runs[:count]

    def _worked_partitions(self, group: str, asked: Stream, names: list[str]) -> set[str]:
        """Return the partitions whose jobs the group's workers are expected to finish.

        Each group of a plain stream gets offsets in added partitions, even one that keeps to the
        first. So such an offset counts only if the group works some partition after the first.
        """
        groups = self._machine.groups
        worked = {name for name in names if name == asked.name or groups.has_workers(group, name)}
        if worked.difference(names[:1]):
            worked.update(name for name in names if groups.is_unused(group, name))
        return worked

    def _is_joining(self, group: str, asked: Stream, worked: Iterable[str]) -> bool:
        """Return whether the group may be about to ask more partitions of a topic that grew."""
        groups = self._machine.groups
        if topic_of(asked.name) not in self._machine.additions:
            return False
        if groups.jobs.find(group, asked.name) is None:
            return True
        since = groups.now(self._clocks.log_ms()) - JOINING_MS
        queues = filter(None, (groups.jobs.find(group, name) for name in worked))
        return any(queue.begun_at is not None and queue.begun_at > since for queue in queues)

    def _cursors(self, group: str, asked: Stream) -> list[_Cursor]:
        """Return a cursor for each partition whose unreached records the others must not pass."""
        streams, groups = self._machine.streams, self._machine.groups
        names = partitions_of(streams, topic_of(asked.name))
        worked = self._worked_partitions(group, asked, names)
        if len(worked) < len(names) and not self._is_joining(group, asked, worked):
            names = [name for name in names if name in worked]
        cursors = []
        for name in names:
            stream, queue = streams[name], groups.jobs.find(group, name)
            room = AHEAD_MAX if name in worked else 0
            if queue is not None:
                room = groups.jobs.free_capacity(queue, self._machine.feature_level)
                if room <= 0 and self._full.get(queue) == queue.read_to:
                    return []
            if (offset := groups.next_to_offer(group, stream)) < stream.next_offset:
                cursors.append(_Cursor(stream, offset, stream.next_offset, room))
        return cursors

    async def _merge(self, group: str, asked: Stream) -> list[JobRun]:
        """Return the next offsets to offer, in commit order, as runs without their records."""
        groups, cursors = self._machine.groups, self._cursors(group, asked)
        heap = [(await self._next_position(each), number) for number, each in enumerate(cursors)]
        heapify(heap)
        runs: list[JobRun] = []
        count_left, bytes_left = min(AHEAD_MIN * len(cursors), AHEAD_MAX), MERGED_BYTES_MAX
        while heap and count_left > 0 and bytes_left > 0:
            number = heap[0][1]
            cursor = cursors[number]
            if cursor.room <= 0:
                if (queue := groups.jobs.find(group, cursor.stream.name)) is not None:
                    self._full[queue] = cursor.offset
                break
            commit = cursor.commits.pop()
            count = min(commit.records_max, commit.end - cursor.offset)
            allowed = min(count_left, cursor.room)
            _extend(runs, cursor, commit.end if count <= allowed else cursor.offset + allowed)
            if count > allowed:
                break
            cursor.room -= count
            count_left -= max(count, 1)
            bytes_left -= commit.size_bytes
            if cursor.offset < cursor.end:
                heapreplace(heap, (await self._next_position(cursor), number))
            else:
                heappop(heap)
        return runs

    async def _next_position(self, cursor: _Cursor) -> tuple[int, int]:
        """Return the position of the partition's next commit, and read on if it is unknown."""
        if not cursor.commits:
            batches = await self._reads.batches(cursor.stream, cursor.offset, cursor.read_bytes)
            if not batches:
                raise unknown_stream(cursor.stream.name)
            cursor.read_bytes = min(2 * cursor.read_bytes, READ_BYTES)
            cursor.commits = _commits(batches, cursor.offset)[::-1]
        return cursor.commits[-1].position

    async def _add_rows(self, runs: list[JobRun]) -> None:
        """Read the records of the runs, one partition after another."""
        by_stream: dict[str, list[JobRun]] = {}
        for run in runs:
            by_stream.setdefault(run.stream, []).append(run)
        for name, own in by_stream.items():
            stream, offset, end = self._reads.find(name), own[0].start, own[-1].end
            rows: OfferRows = []
            while offset < end:
                more, offset = await self._read_rows(stream, offset, min(end - offset, AHEAD_MAX))
                rows += more
            for run in own:
                run.records = rows[bisect_left(rows, (run.start,)) : bisect_left(rows, (run.end,))]


def _commits(batches: Iterable[Batch], start: int) -> list[_Commit]:
    """Return the commits in `batches` that end after offset `start`."""
    found = []
    for batch in batches:
        places = batch.places()
        size = batch.size // len(places)
        for end, index, number in places:
            if end > start:
                found.append(_Commit((index, number), end, batch.count, size))
    return found


def _extend(runs: list[JobRun], cursor: _Cursor, end: int) -> None:
    """Move the cursor to offset `end`, and add the offsets that it passes to `runs`."""
    stream = cursor.stream
    if runs and runs[-1].stream == stream.name:
        runs[-1].end = end
    else:
        runs.append(JobRun(stream.name, stream.id, cursor.offset, end, []))
    cursor.offset = end
