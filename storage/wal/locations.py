"""A bounded LRU cache of sparse positions of entries in segment files."""

from __future__ import annotations

import threading
from array import array
from bisect import bisect_right
from collections import OrderedDict
from collections.abc import Iterable

from .frame import LOCATION_BYTES, Location

LOCATIONS_MAX = 128 * 1024
"""The most locations kept: 2 MiB at 16 bytes each, enough for 4 GiB of log."""


class Locations:
    """Cached file positions of entries, keyed by their extent's (file sequence, start position).

    A miss costs a longer walk through the file, which fills the cache. Safe on any thread.
    """

    def __init__(self, count_max: int = LOCATIONS_MAX) -> None:
        self._count_max = count_max
        self._count = 0
        self._known: OrderedDict[tuple[int, int], tuple[array[int], array[int]]] = OrderedDict()
        self._lock = threading.Lock()

    def __len__(self) -> int:
        return self._count

    def add(self, extent: tuple[int, int], locations: Iterable[Location]) -> None:
        """Cache those of `locations` that are at least LOCATION_BYTES from any cached one."""
        with self._lock:
            indexes, positions = self._known.setdefault(extent, (array("Q"), array("Q")))
            self._known.move_to_end(extent)
            for index, position in locations:
                nth = bisect_right(positions, position)
                if nth and position - positions[nth - 1] < LOCATION_BYTES:
                    continue
                if nth < len(positions) and positions[nth] - position < LOCATION_BYTES:
                    continue
                indexes.insert(nth, index)
                positions.insert(nth, position)
                self._count += 1
            while self._count > self._count_max and len(self._known) > 1:
                _, (forgotten, _) = self._known.popitem(last=False)
                self._count -= len(forgotten)

    def around(
        self, extent: tuple[int, int], index: int
    ) -> tuple[Location | None, Location | None]:
        """Return the last location at or before entry `index` and the first one after it."""
        with self._lock:
            known = self._known.get(extent)
            if known is None:
                return None, None
            self._known.move_to_end(extent)
            indexes, positions = known
            nth = bisect_right(indexes, index)
            before = Location(indexes[nth - 1], positions[nth - 1]) if nth else None
            following = Location(indexes[nth], positions[nth]) if nth < len(indexes) else None
            return before, following
