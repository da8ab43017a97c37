"""The leader's rules for sorting a compaction pass on disk: which pass may, and with what space."""

from __future__ import annotations

from collections.abc import Mapping

from cute_logger.storage.compaction.sorted_keys import SortPlan, sortable_until
from cute_logger.storage.indexes.sorted_runs import SortedRuns

from ...config import Limits
from ...state.stream import Stream
from ..disk.free_space import COPIES, Capacity

MARGIN_BYTES = 32 << 20
"""Room for appends that a sort leaves, beyond that for the appends in flight.

It covers the writes between two measurements of the disk.
"""


class SortPolicy:
    """Lets a stream's pass sort only if this leader has completed the stream's previous pass.

    A sort frees no space until it is complete, and cannot be resumed. So after an election, and
    after a pass that failed or was abandoned for any reason, a pass in memory makes progress first.
    """

    def __init__(self, capacity: Capacity, limits: Limits) -> None:
        self._capacity = capacity
        self._limits = limits
        self._completed: set[int] = set()
        """Ids of the streams whose most recent pass on this leader was completed."""
        self._term = 0

    def enter_term(self, term: int) -> None:
        """Record the term in which this node leads, and forget the passes of earlier ones."""
        if term != self._term:
            self._term = term
            self._completed.clear()

    def record_completion(self, stream_id: int, streams: Mapping[str, Stream]) -> None:
        """Record a completed pass, and at times forget the ids that are not among `streams`."""
        self._completed.add(stream_id)
        if len(self._completed) > 2 * len(streams):
            self._completed &= {stream.id for stream in streams.values()}

    def begin_pass(self, stream: Stream, runs: SortedRuns, keys_max: int) -> SortPlan | None:
        """Record that a pass with memory for `keys_max` keys begins.

        Return how far it may sort into `runs`, or None.
        """
        if stream.id not in self._completed:
            return None
        self._completed.remove(stream.id)
        segments = ((row.end_offset, row.count) for row in stream.segments.sealed())
        return SortPlan(runs, sortable_until(segments, keys_max, self.spare_bytes()))

    def spare_bytes(self) -> float:
        """Return the disk space that a sort may still take; negative if its files must go."""
        inodes = self._capacity.inodes
        if inodes is not None and inodes.is_near_reserve():
            return -1.0
        needed_bytes = self._limits.uncommitted_bytes + MARGIN_BYTES
        return COPIES * (self._capacity.room_bytes() - needed_bytes)
