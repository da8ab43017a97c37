"""The counts of the state that have no running total, from a repeated pass in steps."""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Iterator
from typing import Final, NamedTuple

from ....common.partitions import split_partition
from ...runtime import clock
from ...state.machine import StateMachine
from ...state.stream import Stream

PAUSE_S: Final = 1.0
"""Time after a step until the next is due."""
STEP_STREAMS: Final = 4_000
STEP_CONSUMED: Final = 20_000
"""Streams and global orders whose number of positions one step looks up."""
STEP_QUEUES: Final = 10_000
_RECENT_MS: Final = 600_000


def recent_count(count: int, oldest_at: int, machine: StateMachine) -> int:
    """Estimate how many of `count` arrived in the last ten minutes, assuming an even rate."""
    return count * _RECENT_MS // max(_RECENT_MS, machine.log_time - oldest_at)


class KeyUse(NamedTuple):
    """A stream's recent idempotency keys, and their share of its limit."""

    share: float
    used: int
    most: int
    stream: str


class StateCounts:
    """The result of one pass. Each `most_` is the highest count, with the name of its owner."""

    def __init__(self, machine: StateMachine) -> None:
        self._machine = machine
        self.segment_count = 0
        self.index_count = 0
        self.ordered_key_count = 0
        self.most_partitions = (0, "")
        """Only of streams with several partitions."""
        self.most_indexes = (0, "")
        self.most_positions = (0, "")
        self.most_open_jobs = (0, ("", ""))
        self.fullest_keys: KeyUse | None = None
        self.largest_key_table: str | None = None
        """The stream whose keys take the most memory; a partition has no settings to lower."""
        self._key_bytes = defaultdict[str, int](int)

    def count_in_steps(self) -> Iterator[bool]:
        """Count all that exists throughout the pass; yield True before each further step."""
        yield from self._count_streams()
        yield from self._count_positions()
        yield from self._count_queues()

    def _count_streams(self) -> Iterator[bool]:
        for number, name in enumerate(list(self._machine.streams), 1):
            self._add_stream(name)
            if number % STEP_STREAMS == 0:
                yield True
        self.largest_key_table = max(self._key_bytes, key=self._key_bytes.__getitem__, default=None)
        self._key_bytes.clear()

    def _count_positions(self) -> Iterator[bool]:
        """Visit the table's own names: a global order has positions, but is not a stream."""
        table = self._machine.groups.position_table
        for number, name in enumerate(list(table.streams()), 1):
            self.most_positions = max(self.most_positions, (table.count_in(name), name))
            if number % STEP_CONSUMED == 0:
                yield True

    def _count_queues(self) -> Iterator[bool]:
        jobs = self._machine.groups.jobs
        for number, key in enumerate(jobs.queue_keys(), 1):
            if (queue := jobs.find(*key)) is not None:
                self.most_open_jobs = max(self.most_open_jobs, (len(queue.open), key))
                self.ordered_key_count += queue.ordered_key_count
            if number % STEP_QUEUES == 0:
                yield True

    def _add_stream(self, name: str) -> None:
        stream = self._machine.streams.get(name)
        if stream is None:
            return
        self.segment_count += len(stream.segments)
        self.index_count += len(stream.indexes)
        self.most_indexes = max(self.most_indexes, (len(stream.indexes), name))
        whole, partition = split_partition(name)
        if partition:
            self.most_partitions = max(self.most_partitions, (partition + 1, whole))
        if stream.keys.count:
            self._key_bytes[whole] += stream.keys.size_bytes
            self._add_keys(stream)

    def _add_keys(self, stream: Stream) -> None:
        keys = stream.keys
        most = keys.entries_max or 1
        highest = -1.0 if self.fullest_keys is None else self.fullest_keys.share
        if keys.count / most > highest:
            used = recent_count(keys.count, keys.oldest_at, self._machine)
            if used / most > highest:
                self.fullest_keys = KeyUse(used / most, used, keys.entries_max, stream.name)


def count_at_once(machine: StateMachine) -> StateCounts:
    counts = StateCounts(machine)
    for _ in counts.count_in_steps():
        pass
    return counts


class StateCounter:
    """Repeats the pass while the state changes. Reading the counts takes a step that is due."""

    def __init__(self, machine: StateMachine) -> None:
        self._machine = machine
        self._complete: StateCounts | None = None
        self._step_at = -math.inf
        self._counted_index = -1
        self._current = StateCounts(machine)
        self._steps: Iterator[bool] | None = None
        self.pass_count = 0
        """Number of complete passes."""

    def latest(self) -> StateCounts:
        """Return the last complete pass; until there is one, what the first has counted."""
        if self._has_work() and clock.now() >= self._step_at:
            self.step()
        return self._complete or self._current

    def _has_work(self) -> bool:
        return self._steps is not None or self._machine.applied_index != self._counted_index

    def step(self) -> None:
        """Take the next step now, if there is one. That makes a small state's counts current."""
        if not self._has_work():
            return
        if self._steps is None:
            self._counted_index = self._machine.applied_index
            self._current = StateCounts(self._machine)
            self._steps = self._current.count_in_steps()
        if not next(self._steps, False):
            self._complete = self._current
            self._steps = None
            self.pass_count += 1
        self._step_at = clock.now() + PAUSE_S
