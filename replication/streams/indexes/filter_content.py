"""The Bloom filters that a stream has on this node: one per sealed segment."""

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
from ...state.stream import Stream
from .files import FilterName, IndexFiles, IndexRef
from .segment_content import SegmentContent
from .steps import Plan, ReadStep, feed_records
from .tree_content import value_extractor

_PART_VALUES: Final = 4_000
"""Number of values added to a filter per call; one record may have millions."""


class FilterContent(SegmentContent):
    """A Bloom filter for each sealed segment: a bloom index, or the key filters for `key=`."""

    def __init__(
        self,
        files: IndexFiles,
        machine: StateMachine,
        stream: Stream,
        name: str,
        ref: IndexRef,
        on: str,
    ) -> None:
        super().__init__(files, machine, stream, name, ref)
        self.source = value_extractor(on)
        self.records = 0
        self._filter: SegmentFilter | None = None
        self._reached = 0

    def _begin_segment(self, name: FilterName, count: int) -> None:
        self._filter = SegmentFilter(name.base_offset, name.end_offset, count)
        self._reached = name.base_offset

    def _step(self, name: FilterName) -> Plan:
        assert self._filter is not None
        self._reached = max(self._reached, self.stream.log_start_offset)
        if self._reached < name.end_offset:
            return ReadStep(self._reached, name.end_offset)
        return self._save(partial(self._files.save_filter, self.ref, name, self._filter))

    def _on_saved(self, _: object) -> None:
        super()._on_saved(_)
        self._filter = None

    def process_batches(self, batches: Sequence[Batch], read: ReadStep) -> object:
        assert self._filter is not None
        building, count = self._filter, 0

        def add_records(records: Sequence[StoredRecord]) -> int:
            nonlocal count
            before = count
            values = (encode(value) for record in records for value in self.source.values(record))
            while part := list(islice(values, _PART_VALUES)):
                building.add(part)
                count += len(part)
            return count - before

        reached, _ = feed_records(batches, read, self.source, add_records)
        return reached, count

    def on_processed(self, result: object, read: ReadStep, now: float) -> None:
        assert isinstance(result, tuple)
        self._reached = result[0]
        self.records += result[1]
