"""The Bloom filters that a stream has on this node: one per sealed segment, built one by one.

A filter is removed with its segment, and rebuilt when compaction has rewritten it.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from itertools import islice
from typing import Final

from cute_logger.storage.batches.batch import Batch
from cute_logger.storage.batches.record import StoredRecord
from cute_logger.storage.indexes.segment_filter import SegmentFilter
from cute_logger.storage.indexes.values import encode

from ...state.machine import StateMachine
from ...state.segment_table import SegmentRow
from ...state.stream import Stream
from .files import FilterName, IndexFiles, IndexRef
from .steps import Do, Plan, Read, feed_records
from .tree_content import find_source, is_compacting

_PART_VALUES: Final = 4_000
"""Number of values added to a filter per call; one record may have millions."""


class FilterContent:
    """A Bloom filter for each sealed segment: a bloom index, or the filters of reads with `key=`.

    Filters are built one at a time, oldest segment first, and saved only when complete.
    """

    pending_bytes = 0

    def __init__(
        self,
        files: IndexFiles,
        machine: StateMachine,
        stream: Stream,
        name: str,
        ref: IndexRef,
        on: str,
    ) -> None:
        self.stream = stream
        self.name = name
        self.ref = ref
        self.source = find_source(on)
        self.built: set[FilterName] | None = None
        """The filters that have a file; None until listed."""
        self.records = 0
        self._files = files
        self._machine = machine
        self._missing: dict[FilterName, int] = {}
        """Record count of each sealed segment without a filter, oldest first."""
        self._obsolete: set[FilterName] = set()
        self._seen: tuple[int, int, int] | None = None
        self._building: tuple[FilterName, SegmentFilter] | None = None
        self._reached = 0

    @property
    def is_ready(self) -> bool:
        self._follow_segments()
        return self.built is not None and not self._missing

    def missing_records(self) -> int:
        return sum(
            row.end_offset - max(row.base_offset, self.stream.log_start_offset)
            for row in self.stream.segments.sealed()
            if filter_name(row) not in (self.built or ())
        )

    def plan(self, now: float) -> Plan:
        if self.built is None:
            return Do(partial(self._files.kept_filters, self.ref), self._was_listed)
        self._follow_segments()
        if self._obsolete:
            return self._remove(frozenset(self._obsolete))
        if self._building is None or self._building[0] not in self._missing:
            self._building = None
            name = next(iter(self._missing), None)
            if name is None or is_compacting(self._machine, self.stream, name.base_offset):
                return None
            empty = SegmentFilter(name.base_offset, name.end_offset, self._missing[name])
            self._building, self._reached = (name, empty), name.base_offset
        self._reached = max(self._reached, self.stream.log_start_offset)
        name, building = self._building
        if self._reached < name.end_offset:
            return Read(self._reached, name.end_offset)
        return Do(partial(self._files.keep_filter, self.ref, name, building), self._was_kept)

    def _was_listed(self, built: object) -> None:
        assert isinstance(built, set)
        self.built, self._seen = built, None

    def _follow_segments(self) -> None:
        """Recompute which filters are missing or obsolete, if the segments have changed."""
        segments = self.stream.segments
        seen = (len(segments), segments.swaps, self.stream.log_start_offset)
        if seen != self._seen and self.built is not None:
            self._seen = seen
            wanted = {filter_name(row): row.count for row in segments.sealed()}
            self._missing = {name: wanted[name] for name in wanted if name not in self.built}
            self._obsolete = self.built - wanted.keys()

    def _remove(self, names: frozenset[FilterName]) -> Do:
        def done(_: object) -> None:
            assert self.built is not None
            self.built -= names
            self._obsolete -= names

        return Do(partial(self._files.remove_filters, self.ref, names), done)

    def _was_kept(self, _: object) -> None:
        assert self.built is not None
        assert self._building is not None
        (name, _), self._building = self._building, None
        self.built.add(name)
        if self._missing.pop(name, None) is None:
            self._obsolete.add(name)

    def discard(self, name: FilterName) -> None:
        """Schedule a segment's filter to be rebuilt: its file is missing or damaged."""
        if self.built is not None:
            self.built.discard(name)
            self._seen = None

    def flush(self) -> None:
        """Do nothing: a filter is written only when it is complete."""

    def forget(self) -> None:
        self.built = self._building = None

    def digest(self, batches: Sequence[Batch], read: Read) -> object:
        assert self._building is not None
        building, count = self._building[1], 0

        def take(records: Sequence[StoredRecord]) -> int:
            nonlocal count
            before = count
            values = (encode(value) for record in records for value in self.source.values(record))
            while part := list(islice(values, _PART_VALUES)):
                building.add(part)
                count += len(part)
            return count - before

        reached, _ = feed_records(batches, read, self.source, take)
        return reached, count

    def digested(self, result: object, read: Read, now: float) -> None:
        assert isinstance(result, tuple)
        self._reached = result[0]
        self.records += result[1]


def filter_name(row: SegmentRow) -> FilterName:
    """Return the name of a sealed segment's filter."""
    return FilterName(row.base_offset, row.end_offset, row.generation)
