"""A limit on the number of secondary index trees that have their files open."""

from __future__ import annotations

import threading
from collections import OrderedDict
from typing import Protocol


class Suspendable(Protocol):
    def suspend(self, *, may_sync: bool) -> bool:
        """Close the files until their next use; return False if that cannot be done right now."""
        ...


class OpenTrees:
    """The open trees, least recently used first. Thread-safe.

    Trees that are in use stay open, so one query's trees may exceed the bound for a moment.
    """

    def __init__(self, open_max: int) -> None:
        self._open_max = open_max
        self._trees: OrderedDict[Suspendable, None] = OrderedDict()
        self._lock = threading.Lock()

    def use(self, tree: Suspendable) -> None:
        """Mark the open `tree` as most recently used. The caller must hold one of its locks."""
        with self._lock:
            self._trees[tree] = None
            self._trees.move_to_end(tree)

    def forget(self, tree: Suspendable) -> None:
        with self._lock:
            self._trees.pop(tree, None)

    def make_room(self, *, may_sync: bool) -> None:
        """Suspend trees until one more may be opened; unsynced ones only if `may_sync`."""
        with self._lock:
            trees = list(self._trees) if len(self._trees) >= self._open_max else []
        excess = len(trees) + 1 - self._open_max
        for tree in trees:
            if excess <= 0:
                return
            excess -= tree.suspend(may_sync=may_sync)
