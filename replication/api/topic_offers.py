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
from ..model.limits import LIMITS
from ..model.partitions import partition_count, partitions_of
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
"""Time in which a group that has run out of jobs in a partition may be about to ask the others."""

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


class _Stall(NamedTuple):
    """The first time that a queue's worker got no job because of another partition."""

    at: int
    partitions: int


@dataclass(slots=True)
class _Cursor:
    """The place of a merge in one partition."""

    stream: Stream
    queue: JobQueue | None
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
        self._stalls = WeakKeyDictionary[JobQueue, _Stall]()
        self._next = WeakKeyDictionary[JobQueue, tuple[int, tuple[int, int]]]()
        """The offset at which a merge has left a queue, and the position of its commit.

        Without it, each merge would read a batch of every partition.
        """

    async def offer(
        self, group: str, stream: Stream, offset: int, timeout_s: float
    ) -> tuple[list[JobRun], bool]:
        """Offer the topic's next records, unless `offset` of `stream` is offered meanwhile.

        Return the runs that were enqueued, and whether the next record has no room.
        Raises OffsetTrimmed, and what `Writes.call` raises.
        """
        groups = self._machine.groups
        async with self._locks.setdefault((group, topic_of(stream.name)), asyncio.Lock()):
            if groups.next_to_offer(group, stream) > offset:
                return [], False
            runs, is_full = await self._merge(self._cursors(group, stream))
            if not runs:
                return [], True
            await self._add_rows(runs)
            command = OfferTopicJobs(group, runs, self._writes.wall_ms())
            size = 16 * sum(1 + len(run.records) for run in runs)
            count = await self._writes.call(command, timeout_s, body_bytes=size)
            return runs[:count], is_full or count < len(runs)

    def note_stall(self, group: str, stream: Stream) -> None:
        """Note that a worker gets no job because of another partition, which it may ask next."""
        queue = self._machine.groups.jobs.find(group, stream.name)
        count = partition_count(self._machine.streams, topic_of(stream.name))
        if queue is not None and self._stalled_at(queue, count) is None:
            self._stalls[queue] = _Stall(self._clocks.log_ms(), count)

    def _stalled_at(self, queue: JobQueue | None, partitions: int) -> int | None:
        """Return the time of the queue's first stall since its topic last grew."""
        stall = self._stalls.get(queue) if queue is not None else None
        return stall.at if stall and stall.partitions == partitions else None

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

    def _is_joining(self, group: str, asked: Stream, partitions: int) -> bool:
        """Return whether the group may be about to ask more partitions of a topic that grew."""
        if topic_of(asked.name) not in self._machine.additions:
            return False
        at = self._stalled_at(self._machine.groups.jobs.find(group, asked.name), partitions)
        return at is None or self._clocks.log_ms() < at + JOINING_MS

    def _cursors(self, group: str, asked: Stream) -> list[_Cursor]:
        """Return a cursor for each partition whose unreached records the others must not pass."""
        streams, groups = self._machine.streams, self._machine.groups
        names = partitions_of(streams, topic_of(asked.name))
        worked = self._worked_partitions(group, asked, names)
        if len(worked) < len(names) and not self._is_joining(group, asked, len(names)):
            names = [name for name in names if name in worked]
        cursors = []
        for name in names:
            stream, queue = streams[name], groups.jobs.find(group, name)
            if (offset := groups.next_to_offer(group, stream)) < stream.next_offset:
                room = self._room(queue, is_asked=name == asked.name) if name in worked else 0
                cursors.append(_Cursor(stream, queue, offset, stream.next_offset, room))
        return cursors

    def _room(self, queue: JobQueue | None, *, is_asked: bool) -> int:
        """Return how many records a merge may offer to a queue.

        A backlog that is opened only for another partition's sake leaves half of the cluster's open
        jobs to other groups. The queue's own workers make room, since it has jobs for them.
        """
        if queue is None:
            return AHEAD_MAX
        jobs, level = self._machine.groups.jobs, self._machine.feature_level
        is_scarce = 2 * jobs.open_count >= LIMITS["open_jobs_in_all"].maximum_at(level)
        if is_scarce and not is_asked and queue.free_count >= AHEAD_MIN:
            return 0
        return jobs.free_capacity(queue, level)

    async def _merge(self, cursors: list[_Cursor]) -> tuple[list[JobRun], bool]:
        """Return the next offsets to offer, in commit order, as runs without their records.

        Also return whether the next record has no room.
        """
        heap = [(await self._first_position(each), number) for number, each in enumerate(cursors)]
        heapify(heap)
        runs: list[JobRun] = []
        count_left, bytes_left = min(AHEAD_MIN * len(cursors), AHEAD_MAX), MERGED_BYTES_MAX
        while heap and count_left > 0 and bytes_left > 0:
            number = heap[0][1]
            cursor = cursors[number]
            if cursor.room <= 0:
                return runs, True
            if not cursor.commits:  # compaction may have removed the commit that was remembered
                heapreplace(heap, (await self._next_position(cursor), number))
                continue
            commit = cursor.commits.pop()
            count = min(commit.records_max, commit.end - cursor.offset)
            allowed = min(count_left, cursor.room)
            _extend(runs, cursor, commit.end if count <= allowed else cursor.offset + allowed)
            if count > allowed:
                self._remember(cursor, commit.position)
                return runs, allowed == cursor.room
            cursor.room -= count
            count_left -= max(count, 1)
            bytes_left -= commit.size_bytes
            if cursor.offset < cursor.end:
                heapreplace(heap, (await self._next_position(cursor), number))
            else:
                heappop(heap)
        return runs, False

    async def _first_position(self, cursor: _Cursor) -> tuple[int, int]:
        """Like `_next_position`, but without a read if an earlier merge has found it."""
        known = self._next.get(cursor.queue) if cursor.queue is not None else None
        if known is not None and known[0] == cursor.offset:
            return known[1]
        return await self._next_position(cursor)

    async def _next_position(self, cursor: _Cursor) -> tuple[int, int]:
        """Return the position of the partition's next commit, and read on if it is unknown."""
        if not cursor.commits:
            batches = await self._reads.batches(cursor.stream, cursor.offset, cursor.read_bytes)
            if not batches:
                raise unknown_stream(cursor.stream.name)
            cursor.read_bytes = min(2 * cursor.read_bytes, READ_BYTES)
            cursor.commits = _commits(batches, cursor.offset)[::-1]
        position = cursor.commits[-1].position
        self._remember(cursor, position)
        return position

    def _remember(self, cursor: _Cursor, position: tuple[int, int]) -> None:
        if cursor.queue is not None:
            self._next[cursor.queue] = cursor.offset, position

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
