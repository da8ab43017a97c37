"""The translation of a count of a topic's records into an offset for each partition."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator
from itertools import islice
from operator import attrgetter

import msgspec

from ...common.partitions import public_name
from ..record import Record

_place_of = attrgetter("stream", "offset")


class _SkippedGap(msgspec.Struct, frozen=True):
    end: int
    count: int
    """The count that must be done before the gap's end is committed."""


class Deliveries:
    """The records that a consumer has received, in order, until they are committed.

    While the stream is plain, the count is its offset. If it gets partitions, the count continues
    from there. Only `count` may be read from another thread.
    """

    def __init__(self, first: str, count: int = 0) -> None:
        """`first` is the name of the first partition."""
        self._first = first
        self.count = count
        """The count after the last record that was received."""
        self._plain_end = 0
        """Offset after the records that came from a plain stream; 0 once they are committed."""
        self._places: deque[tuple[str, int]] = deque()
        """Stream and offset of the later records, unless they are known to be committed."""
        self._skipped: dict[str, _SkippedGap] = {}
        """For each partition, the last skipped gap, until its end is committed."""

    @property
    def has_skipped_gaps(self) -> bool:
        """True while the end of a gap is not committed; no record may follow in its partition."""
        return bool(self._skipped)

    def add(self, records: list[Record]) -> None:
        """Count the records of one page, which is not empty."""
        if records[0].stream is None:
            self._plain_end = self.count = records[-1].offset + 1
        else:
            self._places.extend(map(_place_of, records))
            self.count += len(records)

    def skip_gap(self, partition: str, end: int) -> None:
        """Note a gap that follows the records so far."""
        has_earlier = self._places or self._plain_end
        self._skipped[partition] = _SkippedGap(end, self.count if has_earlier else 0)

    def offsets_at(self, count: int) -> dict[str, int]:
        """Return the offsets to commit once `count` is done, in the partitions that it moves.

        The partitions that move only past a gap come last.
        """
        offsets = {}
        if plain_end := min(count, self._plain_end):
            offsets[self._first] = plain_end
        for name, offset in dict(islice(self._places, self._places_below(count))).items():
            partition = public_name(name)
            offsets[partition] = max(offset + 1, offsets.get(partition, 0))
        for partition, gap in self._skipped.items():
            if gap.count <= count:
                offsets[partition] = max(gap.end, offsets.get(partition, 0))
        return offsets

    def partitions_up_to(self, count: int) -> Iterator[tuple[int, str]]:
        """Yield the count before each uncommitted record, or plain run, and its partition."""
        if self._plain_end:
            yield 0, self._first
        first = self.count - len(self._places)
        for before, (name, _) in enumerate(islice(self._places, self._places_below(count)), first):
            yield before, name

    def mark_committed(self, count: int, offsets: dict[str, int]) -> None:
        """Forget what `offsets`, the result of `offsets_at(count)`, have committed."""
        if count >= self._plain_end:
            self._plain_end = 0
        for _ in range(self._places_below(count)):
            self._places.popleft()
        for partition, gap in [*self._skipped.items()]:
            if offsets.get(partition, -1) >= gap.end:
                del self._skipped[partition]

    def _places_below(self, count: int) -> int:
        return max(0, len(self._places) - (self.count - count))
