"""Lets an idle leader skip a periodic scan of all streams while its result cannot change."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import TypeVar

from ..state.machine import StateMachine

_Found = TypeVar("_Found")


class IdleScan:
    """A scan whose result depends only on the replicated state and on log time.

    Once it finds nothing, it is skipped until an entry is applied or log time reaches `next_due`.
    That function takes the current log time. A busy node never calls it.
    """

    def __init__(self, machine: StateMachine, next_due: Callable[[int], float]) -> None:
        self._machine = machine
        self._next_due = next_due
        self._scanned_index = -1
        self._due_ms = float("-inf")

    def run(self, scan: Iterable[_Found], now_ms: int) -> list[_Found]:
        """Return the items of the lazy `scan` at log time `now_ms`."""
        is_unchanged = self._machine.applied_index == self._scanned_index
        if is_unchanged and now_ms < self._due_ms:
            return []
        found = list(scan)
        self._scanned_index = self._machine.applied_index
        self._due_ms = self._next_due(now_ms) if is_unchanged and not found else float("-inf")
        return found
