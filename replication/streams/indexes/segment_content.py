"""Derived data that has one file per sealed segment.

A file is removed with its segment, and rebuilt when compaction has rewritten that.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable
from functools import partial

from ...state.machine import StateMachine
from ...state.segment_table import SegmentRow
from ...state.stream import Stream
from .files import FilterName, IndexFiles, IndexRef
from .steps import JobStep, Plan
from .tree_content import is_compacting


class SegmentContent(ABC):
    """The bookkeeping of a stream's files of one kind: which exist, are missing or are obsolete.

    Files are built one at a time, oldest segment first, and saved only when complete.
    """

    pending_bytes = 0

    def __init__(
        self, files: IndexFiles, machine: StateMachine, stream: Stream, name: str, ref: IndexRef
    ) -> None:
        self.stream = stream
        self.name = name
        self.ref = ref
        self.built: set[FilterName] | None = None
        """The segments that have a file; None until listed."""
        self._files = files
        self._machine = machine
        self._missing: dict[FilterName, int] = {}
        """Record count of each sealed segment without a file, oldest first."""
        self._obsolete: set[FilterName] = set()
        self._unusable: set[FilterName] = set()
        """The files that were discarded before the listing."""
        self._seen: tuple[int, int, int] | None = None
        self._building: FilterName | None = None

    @property
    def is_ready(self) -> bool:
        self._sync_with_segments()
        return self.built is not None and not self._missing

    def missing_records(self) -> int:
        return sum(
            row.end_offset - max(row.base_offset, self.stream.log_start_offset)
            for row in self.stream.segments.sealed()
            if filter_name(row) not in (self.built or ())
        )

    def plan(self, now: float) -> Plan:
        if self.built is None:
            return JobStep(partial(self._files.saved_filters, self.ref), self._on_listed)
        self._sync_with_segments()
        if self._obsolete:
            return self._remove(frozenset(self._obsolete))
        if self._building is None or self._building not in self._missing:
            self._building = None
            name = next(iter(self._missing), None)
            if name is None or is_compacting(self._machine, self.stream, name.base_offset):
                return None
            self._begin_segment(name, self._missing[name])
            self._building = name
        return self._step(self._building)

    @abstractmethod
    def _begin_segment(self, name: FilterName, count: int) -> None:
        """Start on the file of a segment that has `count` records."""

    @abstractmethod
    def _step(self, name: FilterName) -> Plan:
        """Return the next read for the file that is being built, or else `_save`."""

    def _save(self, job: Callable[[], None]) -> JobStep:
        return JobStep(job, self._on_saved)

    def _on_listed(self, built: object) -> None:
        assert isinstance(built, set)
        self.built, self._seen, self._unusable = built - self._unusable, None, set()

    def _sync_with_segments(self) -> None:
        """Recompute which files are missing or obsolete, if the segments have changed."""
        segments = self.stream.segments
        seen = (len(segments), segments.swaps, self.stream.log_start_offset)
        if seen != self._seen and self.built is not None:
            self._seen = seen
            wanted = {filter_name(row): row.count for row in segments.sealed()}
            self._missing = {name: wanted[name] for name in wanted if name not in self.built}
            self._obsolete = self.built - wanted.keys()

    def _remove(self, names: frozenset[FilterName]) -> JobStep:
        def on_done(_: object) -> None:
            assert self.built is not None
            self.built -= names
            self._obsolete -= names

        return JobStep(partial(self._files.remove_filters, self.ref, names), on_done)

    def _on_saved(self, _: object) -> None:
        assert self.built is not None
        assert self._building is not None
        name, self._building = self._building, None
        self.built.add(name)
        if self._missing.pop(name, None) is None:
            self._obsolete.add(name)

    def discard(self, name: FilterName) -> None:
        """Schedule a segment's file to be rebuilt: it is missing or damaged."""
        if self.built is None:
            self._unusable.add(name)
        else:
            self.built.discard(name)
            self._seen = None

    def flush(self) -> None:  # noqa: B027
        """Do nothing: a file is written only when it is complete."""

    def forget(self) -> None:
        self.built = self._building = None


def filter_name(row: SegmentRow) -> FilterName:
    """Return the name of a sealed segment's file."""
    return FilterName(row.base_offset, row.end_offset, row.generation)
