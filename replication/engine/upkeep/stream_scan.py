"""Periodic passes over all streams, in steps of a few milliseconds.

A pass visits each stream that exists throughout it once, in the order of creation. The next pass
begins only after it, so work that the first streams keep causing cannot starve the last.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from typing import Final

from ...state.machine import StateMachine
from ...state.stream import Stream

STEP_COST: Final = 8_000
"""Cost at which a step ends, in visits of a table's row, such as a segment or a position."""
STREAM_COST: Final = 16
"""Cost of a stream without its rows, so that a step has at most 500 streams."""


def _segment_count(stream: Stream) -> int:
    return len(stream.segments)


def stream_steps(machine: StateMachine) -> Iterator[list[Stream]]:
    """Yield the streams of each step of one pass that visits their segments."""
    names = deque(machine.streams)
    while names:
        yield _take_step(machine, names, _segment_count)


def _take_step(
    machine: StateMachine, names: deque[str], row_count: Callable[[Stream], int]
) -> list[Stream]:
    """Remove the names of one step from `names`, and return their streams that still exist."""
    streams = []
    cost = 0
    while names and cost < STEP_COST:
        if (stream := machine.streams.get(names.popleft())) is not None:
            streams.append(stream)
            cost += STREAM_COST + row_count(stream)
    return streams


class StreamScan:
    """A repeated search whose result depends only on the replicated state and on log time.

    Once a pass finds nothing, passes are skipped until an entry is applied or something is due.
    """

    def __init__(
        self,
        machine: StateMachine,
        next_due: Callable[[list[Stream], int], float],
        row_count: Callable[[Stream], int] = _segment_count,
    ) -> None:
        """Create a scan that has no pass in progress.

        `next_due` takes streams and the current log time, and returns the log time at which their
        result may change. A busy node never calls it. `row_count` returns the number of rows that
        the search, or the command that it finds, visits for a stream.
        """
        self._machine = machine
        self._next_due = next_due
        self._row_count = row_count
        self._unvisited = deque[str]()
        self._scanned_index = -1
        self._due_ms = -math.inf

    @property
    def is_in_progress(self) -> bool:
        """True if the current pass has further steps."""
        return bool(self._unvisited)

    def invalidate(self) -> None:
        """Do not skip the next pass: its result depends on something else that has changed."""
        self._scanned_index = -1

    def step[Found](
        self, find: Callable[[list[Stream], int], Iterable[Found]], now_ms: int
    ) -> list[Found]:
        """Continue the pass, or begin one; return what `find` yields for the step's streams."""
        machine = self._machine
        if not self._unvisited:
            is_unchanged = machine.applied_index == self._scanned_index
            if is_unchanged and now_ms < self._due_ms:
                return []
            self._unvisited.extend(machine.streams)
            self._scanned_index = machine.applied_index
            self._due_ms = math.inf if is_unchanged else -math.inf
        streams = _take_step(machine, self._unvisited, self._row_count)
        found = list(find(streams, now_ms))
        if found:
            self._due_ms = -math.inf
        elif now_ms < self._due_ms:
            self._due_ms = min(self._due_ms, self._next_due(streams, now_ms))
        return found
