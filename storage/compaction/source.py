"""The part of a log that compaction uses. `Log` provides it, and calls compaction in turn."""

from __future__ import annotations

from typing import Protocol

from ..batches.batch import Batch
from ..segments.names import SegmentName
from ..segments.sealed import SealedSegment, VerifyCursor
from ..segments.writer import SegmentWriter


class CompactableLog(Protocol):
    """A log whose sealed segments can be read and replaced. `Log` documents the members."""

    log_end_offset: int
    last_digest: bytes
    swaps: int

    @property
    def first_offset(self) -> int: ...

    @property
    def segment_bytes_max(self) -> int: ...

    def sealed_segments(self) -> list[SealedSegment]: ...

    def read(self, offset: int, bytes_max: int, *, below_start: bool = False) -> list[Batch]: ...

    def read_verified(
        self, at: VerifyCursor, bytes_max: int, *, end: int | None = None
    ) -> tuple[VerifyCursor, list[Batch]]: ...

    def new_segment(self, name: SegmentName) -> SegmentWriter: ...

    def swap(self, new: SealedSegment, *, settles: bool = False) -> None: ...
