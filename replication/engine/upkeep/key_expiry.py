"""The leader's sweep of expired idempotency keys.

A keyed append drops its own stream's expired keys. This sweep covers the streams that have gone
quiet. It goes through the log, because raising `dedupe.window.ms` revives any key that is left.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable, Iterator
from typing import Any, Final

from ...state.commands import Command, ExpireKeys
from ...state.idempotency_keys import KeyTable
from ...state.machine import StateMachine
from ...state.stream import Stream
from ...state.transactions import TransactionTable
from .stream_scan import StreamScan

STEP_STREAMS: Final = 50
STEP_KEYS: Final = 500_000
"""A command ends at `STEP_STREAMS` streams, or once its streams have this many keys."""
SWEEPS_PER_WINDOW: Final = 16
"""Most sweeps of a stream within its window; otherwise each key could cost a Raft entry."""


class KeyExpiry:
    """Finds expired keys, and proposes their removal in short commands, one at a time."""

    def __init__(
        self, machine: StateMachine, propose: Callable[[Command, int, Callable[[Any], None]], None]
    ) -> None:
        self._machine = machine
        self._propose = propose
        self._scan = StreamScan(machine, self._next_due)
        self._waiting: deque[ExpireKeys] = deque()
        self._is_in_flight = False

    @property
    def is_scanning(self) -> bool:
        """True if `scan` has yet to reach some streams in its current pass."""
        return self._scan.is_in_progress

    def scan(self, now_ms: int) -> None:
        """Plan a sweep of the next streams at log time `now_ms`, unless one is in progress."""
        is_sweeping = self._waiting or self._is_in_flight
        if not is_sweeping:
            self._waiting.extend(self._scan.step(self._due_commands, now_ms))

    def poll(self) -> None:
        if self._waiting and not self._is_in_flight:
            self._is_in_flight = True
            command = self._waiting.popleft()
            self._propose(command, sum(map(len, command.streams)), self._on_done)

    def _on_done(self, outcome: object) -> None:
        self._is_in_flight = False  # after a refusal, the next scan finds the keys again

    def _due_commands(self, streams: list[Stream], now_ms: int) -> Iterator[ExpireKeys]:
        names, count = list[str](), 0
        for stream in streams:
            if stream.keys.count and _due_at(stream.keys) <= now_ms:
                names.append(stream.name)
                count += stream.keys.count
                if len(names) >= STEP_STREAMS or count >= STEP_KEYS:
                    yield ExpireKeys(names, now_ms)
                    names, count = [], 0
        if names or min(map(_due_at, self._machine.transaction_tables)) <= now_ms:
            yield ExpireKeys(names, now_ms)

    def _next_due(self, streams: list[Stream], now_ms: int) -> float:
        times = [_due_at(stream.keys) for stream in streams]
        return min([*map(_due_at, self._machine.transaction_tables), *times])


def _due_at(keys: KeyTable | TransactionTable) -> float:
    """Return the log time from which the table is swept."""
    if not keys.count:
        return math.inf
    return keys.oldest_at + keys.window_ms + keys.window_ms // SWEEPS_PER_WINDOW + 1
