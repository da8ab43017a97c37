"""The leader's choice of the streams that `delete.idle.ms` deletes.

Apply's rule (`state/idle_streams.py`) knows since when a stream is empty, and whether it is in use
now. The leader also waits until the *last* use is that long ago. It keeps those times in memory,
and saves them now and then with an empty change of settings, which restarts the stream's idle time
in every release. So a new leader knows each time to within `1 / SAVES` of the setting.
"""

from __future__ import annotations

import math
from collections.abc import Iterator
from typing import Final
from weakref import WeakKeyDictionary

from ....common.partitions import topic_of
from ...model.partitions import partitions_of
from ...runtime import clock
from ...state.commands import AlterStream, DeleteStream
from ...state.idle_streams import is_deletion_candidate, is_idle, streams_in_use
from ...state.machine import StateMachine
from ...state.settings import DELETE_IDLE
from ...state.stream import Stream
from ..health.clocks import Clocks
from .stream_scan import STREAM_COST, StreamScan

COMMANDS_MAX: Final = 200
"""The most deletions, and the most saved uses, in each pass over the streams."""
SAVES: Final = 4
"""Number of times that continuous use is saved within `delete.idle.ms`."""
GRACE_MS: Final = 86_400_000
"""Time for clients to return after an outage or a restore, unless `delete.idle.ms` is shorter.

Counted from the start of each leadership. It is bounded so that occasional restarts cannot keep a
stream with a long setting forever.
"""
_STAMP_LAG_MS: Final = 100
"""Bound on how far an entry's log time is behind the leader's clock; see `TICK_S`."""


class IdleDeletions:
    """Tracks the last use of the streams with `delete.idle.ms`. Not replicated; in log time."""

    def __init__(self, machine: StateMachine, clocks: Clocks) -> None:
        self._machine = machine
        self._clocks = clocks
        self._used_until = WeakKeyDictionary[Stream, int]()
        self._in_use = set[str]()
        """Streams that were in use in the newest pass, and so until some time before the next."""
        self._previously_in_use = set[str]()
        self._deletions_left = self._saves_left = COMMANDS_MAX
        self._last_saved_id = -1
        """Id of the stream after which uses are saved next, so that all streams get their turn."""
        self._followed_at = clock.now()
        self._leading_since: int | None = None
        self._scan = StreamScan(machine, self._next_due_at, self._row_count)
        machine.groups.position_table.on_change = self._record_position_use

    def record_use(self, name: str, for_ms: int) -> None:
        """Count the stream as used for the next `for_ms`, for a use that leaves no entry."""
        if self._extend_use(name, self._clocks.log_ms() + for_ms):
            self._scan.invalidate()

    def _record_position_use(self, name: str) -> None:
        self._extend_use(name, self._machine.log_time)

    def _extend_use(self, name: str, until_ms: int) -> bool:
        stream = self._machine.streams.get(name)
        if stream is None or DELETE_IDLE not in stream.config:
            return False
        first = self._machine.streams.get(topic_of(name), stream)
        self._used_until[first] = max(until_ms, self._used_until.get(first, 0))
        return True

    def poll(self, now: float, *, is_leading: bool) -> None:
        if not is_leading:
            self._followed_at, self._leading_since = now, None
        elif self._leading_since is None:
            self._leading_since = self._clocks.log_ms() - int((now - self._followed_at) * 1000)

    @property
    def is_scanning(self) -> bool:
        """True if `due` has yet to reach some streams in its current pass."""
        return self._scan.is_in_progress

    def due(self, now_ms: int) -> list[AlterStream | DeleteStream]:
        """Return the commands to propose for the next streams at log time `now_ms`."""
        if not self.is_scanning:
            self._begin_pass()
        return self._scan.step(self._due_commands, now_ms)

    def _begin_pass(self) -> None:
        # A pass that began saving in the middle has not examined the earlier streams.
        if self._in_use or self._last_saved_id >= 0:
            self._scan.invalidate()
        if self._saves_left:
            self._last_saved_id = -1
        self._deletions_left = self._saves_left = COMMANDS_MAX
        self._previously_in_use, self._in_use = self._in_use, set()

    def _due_commands(
        self, streams: list[Stream], now_ms: int
    ) -> Iterator[AlterStream | DeleteStream]:
        machine = self._machine
        wall_ms = self._clocks.wall_ms()
        candidates = list(filter(is_deletion_candidate, streams))
        self._in_use |= streams_in_use(machine, candidates, now_ms)
        for stream in streams:
            if stream.name in self._in_use or stream.name in self._previously_in_use:
                self._extend_use(stream.name, now_ms)
        for stream in candidates:
            has_turn = self._saves_left and stream.id > self._last_saved_id
            if has_turn and self._is_unsaved(stream, now_ms):
                self._saves_left -= 1
                self._last_saved_id = stream.id
                yield AlterStream(stream.name, {}, wall_ms)
        for stream in candidates:
            if self._is_due(stream, now_ms) and is_idle(machine, stream.name, now_ms):
                self._deletions_left -= 1
                yield DeleteStream(stream.name, wall_ms, if_idle=True)

    def _row_count(self, stream: Stream) -> int:
        """Return the cost of a candidate's further partitions, its positions, and its deletion."""
        if not is_deletion_candidate(stream):
            return 0
        machine = self._machine
        partitions = partitions_of(machine.streams, stream.name)
        count = sum(map(machine.groups.position_table.count_in, partitions))
        transactions = machine.open_transactions.by_producer
        if transactions and self._is_due(stream, self._clocks.log_ms()):
            count += len(transactions)
        return count + STREAM_COST * (len(partitions) - 1)

    def _is_due(self, stream: Stream, now_ms: int) -> bool:
        return self._deletions_left > 0 and self._due_at(stream) <= now_ms

    def _is_unsaved(self, stream: Stream, now_ms: int) -> bool:
        used_at = min(self._used_until.get(stream, 0), now_ms)
        return used_at - stream.idle_since > stream.number(DELETE_IDLE) // SAVES

    def _due_at(self, stream: Stream) -> float:
        """Return the log time at which the stream has been unused for long enough."""
        since, idle_ms = self._leading_since, stream.number(DELETE_IDLE)
        if since is None:
            return math.inf
        if stream.idle_since >= since - _STAMP_LAG_MS:
            since = min(since, stream.idle_since)  # this leader has seen all uses since then
        unsaved_until = min(stream.idle_since + idle_ms // SAVES, since)  # at an earlier leader
        used_at = max(stream.idle_since, unsaved_until, self._used_until.get(stream, 0))
        return max(used_at + idle_ms, since + min(idle_ms, GRACE_MS))

    def _next_due_at(self, streams: list[Stream], now_ms: int) -> float:
        if any(self._used_until.get(stream, 0) > now_ms for stream in streams):
            return now_ms  # that use will have to be saved
        return min(map(self._due_at, filter(is_deletion_candidate, streams)), default=math.inf)
