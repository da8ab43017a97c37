"""The places in the global order of the records that a search finds."""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterable, Sequence
from operator import attrgetter, itemgetter
from typing import NamedTuple

from cute_logger.storage.batches.batch import Batch

_base_offset = attrgetter("base_offset")


class Place(NamedTuple):
    """A Raft entry, the number of a batch in it, and that batch's append time in ms."""

    entry: int
    number: int
    append_time: int = 0


class Places:
    """The global positions of a search's records, by offset, from the batches that it reads."""

    def __init__(self) -> None:
        self.by_offset: dict[int, Place] = {}

    def note(self, batches: Sequence[Batch], offsets: Iterable[int]) -> None:
        """Record the places of `offsets`; this is a `Page.on_read`. Raises CorruptBatch."""
        if batches[0].base_offset > batches[-1].base_offset:
            batches = batches[::-1]
        start = end = 0
        batch = None
        for offset in offsets:
            if not start <= offset < end:
                found = batches[bisect_right(batches, offset, key=_base_offset) - 1]
                if not found.base_offset <= offset < found.next_offset:
                    continue
                if found is not batch:
                    batch, runs = found, found.places()
                at = bisect_right(runs, offset, key=itemgetter(0))
                start = runs[at - 1][0] if at else found.base_offset
                end, index, number = runs[at]
                place = Place(index, number, found.timestamp)
            self.by_offset[offset] = place
