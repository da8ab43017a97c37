"""The leader's choice of the streams that `delete.idle.ms` deletes.

Apply's rule (`state/idle_streams.py`) knows since when a stream is empty, and whether it is in use
now. The leader also waits until the *last* use is that long ago. It keeps those times in memory,
and saves them now and then with an empty change of settings, which restarts the stream's idle time
in every release. So a new leader knows each time to within `1 / SAVES` of the setting.
"""

from __future__ import annotations

import math
from collections.abc import Iterator
from itertools import chain, islice
from typing import Final
from weakref import WeakKeyDictionary

from ..model.partitions import base_stream_name
from ..runtime import clock
from ..state.commands import AlterStream, DeleteStream
from ..state.idle_streams import deletion_candidates, is_idle, streams_in_use
from ..state.machine import StateMachine
from ..state.settings import DELETE_IDLE
from ..state.stream import Stream
from .clocks import Clocks
from .idle_scan import IdleScan

COMMANDS_MAX: Final = 200
"""The most deletions, and the most saved uses, in each `retention_period_s`."""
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
        """Streams that were in use at the last scan, and so until some time before the next."""
        self._has_unscanned_use = False
        self._followed_at = clock.now()
        self._leading_since: int | None = None
        self._scan = IdleScan(machine, self._next_due_at)
        machine.groups.position_table.on_change = self._record_position_use

    def record_use(self, name: str, for_ms: int) -> None:
        """Count the stream as used for the next `for_ms`, for a use that leaves no entry."""
        self._has_unscanned_use |= self._extend_use(name, self._clocks.log_ms() + for_ms)

    def _record_position_use(self, name: str) -> None:
        self._extend_use(name, self._machine.log_time)

    def _extend_use(self, name: str, until_ms: int) -> bool:
        stream = self._machine.streams.get(name)
        if stream is None or DELETE_IDLE not in stream.config:
            return False
        first = self._machine.streams.get(base_stream_name(name), stream)
        self._used_until[first] = max(until_ms, self._used_until.get(first, 0))
        return True

    def poll(self, now: float, *, is_leading: bool) -> None:
        if not is_leading:
            self._followed_at, self._leading_since = now, None
        elif self._leading_since is None:
            self._leading_since = self._clocks.log_ms() - int((now - self._followed_at) * 1000)

    def due(self, now_ms: int) -> list[AlterStream | DeleteStream]:
        """Return the commands that the leader should propose at log time `now_ms`."""
        if self._in_use or self._has_unscanned_use:
            self._scan = IdleScan(self._machine, self._next_due_at)  # its result may have changed
        return self._scan.run(self._due_commands(now_ms), now_ms)

    def _due_commands(self, now_ms: int) -> Iterator[AlterStream | DeleteStream]:
        machine, wall_ms = self._machine, self._clocks.wall_ms()
        streams = list(deletion_candidates(machine))
        before, self._in_use = self._in_use, streams_in_use(machine, streams, now_ms)
        self._has_unscanned_use = False
        for name in chain(before, self._in_use):
            self._extend_use(name, now_ms)
        unsaved = (each for each in streams if self._is_unsaved(each, now_ms))
        for stream in islice(unsaved, COMMANDS_MAX):
            yield AlterStream(stream.name, {}, wall_ms)
        unused = (each.name for each in streams if self._due_at(each) <= now_ms)
        for name in islice(
            (each for each in unused if is_idle(machine, each, now_ms)), COMMANDS_MAX
        ):
            yield DeleteStream(name, wall_ms, if_idle=True)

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

    def _next_due_at(self, now_ms: int) -> float:
        if any(until_ms > now_ms for until_ms in self._used_until.values()):
            return now_ms  # that use will have to be saved
        return min(map(self._due_at, deletion_candidates(self._machine)), default=math.inf)
