"""An LRU cache of open sealed segments, for one log or shared by all logs of a node.

Opening one costs more than a read: two files, and a walk over its end. An open one has its indexes
in memory. The least recently used is closed first.
"""

from __future__ import annotations

from collections import OrderedDict
from typing import Final

from ..segments.segment import Segment

OPEN_MAX: Final = 32


class IdleSegments:
    """Open segments by folder and base offset. No lock: logs that share it use one thread."""

    def __init__(self, open_max: int = OPEN_MAX) -> None:
        self._open_max = open_max
        self._segments: OrderedDict[tuple[str, int], Segment] = OrderedDict()

    def __len__(self) -> int:
        return len(self._segments)

    def get(self, folder: str, base_offset: int) -> Segment | None:
        """Return the segment if it is open, and mark it as most recently used."""
        segment = self._segments.get((folder, base_offset))
        if segment is not None:
            self._segments.move_to_end((folder, base_offset))
        return segment

    def add(self, folder: str, segment: Segment) -> None:
        """Take ownership of an open, fully synced segment, evicting the oldest one if necessary."""
        self._segments[folder, segment.base_offset] = segment
        if len(self._segments) > self._open_max:
            _, oldest = self._segments.popitem(last=False)
            oldest.close()

    def close(self, folder: str, base_offset: int) -> None:
        """Close the segment if it is open."""
        segment = self._segments.pop((folder, base_offset), None)
        if segment is not None:
            segment.close()

    def close_all(self, folder: str) -> None:
        """Close all segments of the log in `folder`."""
        for of, base_offset in list(self._segments):
            if of == folder:
                self.close(folder, base_offset)
