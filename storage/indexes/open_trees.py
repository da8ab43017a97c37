"""Limits on the number of secondary index trees that are open, and that are open for writing."""

from __future__ import annotations

import threading
from collections import OrderedDict
from collections.abc import Callable
from typing import Final, Protocol

WRITERS_MAX: Final = 16
"""Trees that are open for writing. LMDB takes 3 MiB for each, and 2 KB for a read-only one."""
_OLDEST_PERIOD: Final = 16
"""One in this many new writers replaces the least recent one, so that idle writers leave."""


class Suspendable(Protocol):
    def suspend(self, *, may_sync: bool) -> bool:
        """Close the files until their next use; return False if that cannot be done right now."""
        ...

    def stop_writing(self) -> bool:
        """Reopen the files read-only; return False if that cannot be done right now."""
        ...


class OpenTrees:
    """The open trees, least recently used first. Thread-safe.

    Trees that are in use stay open, so one query's trees may exceed the bound for a moment.
    """

    def __init__(
        self,
        open_max: int,
        writers_max: int = WRITERS_MAX,
        scale: Callable[[int], int] = lambda count: count,
    ) -> None:
        """`scale` returns the share of `writers_max` that the memory allows at the moment."""
        self._open_max = open_max
        self._trees: OrderedDict[Suspendable, None] = OrderedDict()
        self._writers_max = writers_max
        self._scale = scale
        self._writers: OrderedDict[Suspendable, None] = OrderedDict()
        """The trees that are open for writing, least recently written first."""
        self._opened_writers = 0
        self._lock = threading.Lock()

    def use(self, tree: Suspendable) -> None:
        """Mark the open `tree` as most recently used. The caller must hold one of its locks."""
        with self._lock:
            self._trees[tree] = None
            self._trees.move_to_end(tree)

    def use_writer(self, tree: Suspendable) -> None:
        """Mark `tree`, which is open for writing, as most recently written."""
        with self._lock:
            self._writers[tree] = None
            self._writers.move_to_end(tree)

    def forget_writer(self, tree: Suspendable) -> None:
        with self._lock:
            self._writers.pop(tree, None)

    def forget(self, tree: Suspendable) -> None:
        with self._lock:
            self._trees.pop(tree, None)
            self._writers.pop(tree, None)

    def make_room(self, *, may_sync: bool) -> None:
        """Suspend trees until one more may be opened; unsynced ones only if `may_sync`."""
        with self._lock:
            trees = list(self._trees) if len(self._trees) >= self._open_max else []
        excess = len(trees) + 1 - self._open_max
        for tree in trees:
            if excess <= 0:
                return
            excess -= tree.suspend(may_sync=may_sync)

    def make_room_for_writer(self) -> None:
        """Make trees read-only until one more may be opened for writing. May sync them.

        Usually the most recent writer goes. Trees are written round-robin, so it is needed last,
        and the memory that it frees for LMDB to clear again is still in the processor's cache.
        """
        with self._lock:
            writers = list(self._writers)
            self._opened_writers += 1
            if self._opened_writers % _OLDEST_PERIOD:
                writers.reverse()
        excess = len(writers) + 1 - self._scale(self._writers_max)
        for tree in writers:
            if excess <= 0:
                return
            excess -= tree.stop_writing()
