"""The segments of one log's folder: the sealed ones, and the one that is written.

Segments follow each other without a gap. One that leaves the list, trimmed or replaced, keeps its
files until `remove_obsolete_files`. After an error in a method that writes, the state on disk is
unknown: `log.py` handles that, and decides which offsets can be read.
"""

from __future__ import annotations

from collections.abc import Sequence

from ..batches.batch import Batch
from ..filesystem import FileSystem
from ..segments.names import NEW_SUFFIX, SegmentName, remove_files, segment_names, segment_paths
from ..segments.offset_index import RELATIVE_OFFSET_MAX
from ..segments.segment import Segment
from .idle_segments import IdleSegments
from .sealed_segments import SealedSegment, SealedSegments
from .state import Compacted, LogConfig


class SegmentList:
    """The sealed segments and the active segment of one log; empty until `opening.py` fills it.

    It decides when to start a new segment, and tracks the unsynced folders and the files that await
    removal. Segments are contiguous, only the active one is appended to, and at most `unsynced_max`
    sealed ones are unsynced.
    """

    def __init__(
        self, folder: str, config: LogConfig, files: FileSystem, idle: IdleSegments
    ) -> None:
        self.folder = folder
        self.files = files
        self.interval_bytes = config.index_interval_bytes
        self.bytes_max = config.segment_bytes_max
        """The size limit of a segment: it is sealed when the next batch would exceed this."""
        self.sealed = SealedSegments(files, folder, config.index_interval_bytes, idle)
        self.active: Segment | None = None
        self.unsynced_max = 0
        """The number of sealed segments that may stay unsynced."""
        self.unsynced_folders: list[str] = []
        """Folders that need an fsync because their directory entries changed."""
        self._has_trimmed = False
        self._replaced: set[SegmentName] = set()
        """Segments that compaction has replaced, and whose files may still exist."""

    @property
    def size_bytes(self) -> int:
        return self.sealed.size_bytes + (self.active.size if self.active else 0)

    @property
    def count(self) -> int:
        return len(self.sealed) + (self.active is not None)

    def extents(self) -> list[tuple[int, int]]:
        """Return (base offset, bytes) of each segment."""
        extents = self.sealed.extents()
        if self.active is not None:
            extents.append((self.active.base_offset, self.active.size))
        return extents

    def names(self) -> list[SegmentName]:
        names = [known.name for known in self.sealed.all_segments()]
        if self.active is not None:
            names.append(SegmentName(self.active.base_offset))
        return names

    def compactable_segments(self) -> list[SealedSegment]:
        """Return the segments that can be compacted, oldest first: all but the newest."""
        known = self.sealed.all_segments()
        return known[:-1] if self.active is None else known

    @property
    def _is_last_sealed(self) -> bool:
        return self.active is None or not self.active.size

    def newest(self) -> Segment | None:
        """Return the segment with the newest batch, if there is a batch."""
        return self.active if self.active and self.active.size else self.sealed.last()

    def holding(self, offset: int) -> Segment:
        """Return the segment that holds `offset`, which must be in the files."""
        if self.active is not None and offset >= self.active.base_offset:
            return self.active
        segment = self.sealed.find(offset)
        assert segment is not None, "segments are contiguous"
        return segment

    def append(self, batches: Sequence[Batch]) -> tuple[Segment, int]:
        """Write as many `batches` as fit into one segment; return the segment and their number."""
        segment = self._segment_for(batches[0])
        count = self._count_fitting(segment, batches)
        segment.append(batches[:count])
        return segment, count

    def _segment_for(self, batch: Batch) -> Segment:
        """Return the segment that `batch` goes into, a new one if it would exceed the limit."""
        if self.active is not None and self._count_fitting(self.active, [batch]):
            return self.active
        return self.begin(batch.base_offset)

    def continued_by(self, batch: Batch) -> Segment | None:
        """Return the active segment if it has batches already, and room for `batch`."""
        active = self.active
        if active is not None and active.size and self._count_fitting(active, [batch]):
            return active
        return None

    def begin(self, base_offset: int) -> Segment:
        """Seal the active segment and return the next one."""
        self.seal_active()
        self.active = Segment.create(self.files, self.folder, base_offset, self.interval_bytes)
        self.mark_folder_dirty()
        return self.active

    def _count_fitting(self, segment: Segment, batches: Sequence[Batch]) -> int:
        """Return how many of `batches` go into `segment`; one at least if it is empty."""
        size = segment.size
        for number, batch in enumerate(batches):
            is_within = size + batch.size <= self.bytes_max
            # An entry of the offset index has 32 bits for the offset.
            is_near = batch.base_offset - segment.base_offset <= RELATIVE_OFFSET_MAX
            if size and not (is_within and is_near):
                return number
            size += batch.size
        return len(batches)

    def seal_active(self) -> None:
        """Seal the active segment; an empty one stays active for the next batch."""
        if self.active is not None and self.active.size:
            self.sealed.seal(self.active)
            self.active = None
            self.sealed.sync(unsynced_max=self.unsynced_max)
            if not self.unsynced_max:
                self._sync_folders()

    def register_sealed(
        self,
        names: Sequence[SegmentName],
        extents: Sequence[tuple[int, int]],
        end_offset: int,
        seams: dict[int, Compacted],
    ) -> None:
        """Register the durable segments found at open; the last one ends at `end_offset`."""
        next_offsets = [base for base, _ in extents[1:]] + [end_offset]
        for name, (base, size), next_offset in zip(names, extents, next_offsets, strict=False):
            segment = SealedSegment(base, next_offset, size, name.generation, seams.get(base))
            self.sealed.register(segment)

    def drop_below(self, offset: int, *, keeps_newest: bool) -> None:
        """Drop the segments that end at or below `offset`, except the newest if `keeps_newest`."""
        if not keeps_newest and self.active is not None and self.active.next_offset <= offset:
            self.seal_active()
        keeps_last = keeps_newest and self._is_last_sealed
        if self.sealed.drop_below(offset, keeps_last=keeps_last):
            self._has_trimmed = True

    def swap(self, new: SealedSegment) -> None:
        """Rename a durable compacted segment's files, and list it in place of the old ones."""
        # The store comes last: its name commits the segment.
        for path in reversed(segment_paths(self.folder, new.name)):
            if self.files.exists(path + NEW_SUFFIX):
                self.files.rename(path + NEW_SUFFIX, path)
        self.files.sync_folder(self.folder)
        replaced = self.sealed.replace(new)
        self._replaced.update(each.name for each in replaced)

    @property
    def has_obsolete_files(self) -> bool:
        """True if files of trimmed or replaced segments may still exist."""
        return self._has_trimmed or bool(self._replaced)

    def continue_from(self, old: SegmentList) -> None:
        """Adopt the sealed segments and the obsolete files of a synced list of the same folder."""
        for known in old.sealed.all_segments():
            self.sealed.register(known)
        self.unsynced_max = old.unsynced_max
        self._has_trimmed = True  # `old` may have been interrupted before it noted that
        self._replaced = old._replaced
        self.mark_folder_dirty()

    def remove_obsolete_files(self, kept: Sequence[SegmentName] = ()) -> None:
        """Remove the files of trimmed and replaced segments, except those in `kept`."""
        # Replaced segments go first: without a checkpoint, only their successor shows that they
        # are obsolete, and it may be trimmed itself.
        listed = self.names()
        postponed = set(kept).difference(listed)
        there = segment_names(self.files.listdir(self.folder))
        self.remove_others([*(name for name in there if name not in self._replaced), *postponed])
        self._replaced &= postponed
        self.remove_others([*listed, *postponed])
        self._has_trimmed = bool(postponed)

    def remove_others(self, keep: Sequence[SegmentName]) -> None:
        """Remove the files of all segments not in `keep`."""
        if remove_files(self.files, self.folder, self.files.listdir(self.folder), keep):
            self.mark_folder_dirty()

    def mark_folder_dirty(self) -> None:
        if self.folder not in self.unsynced_folders:
            self.unsynced_folders.append(self.folder)

    def sync(self) -> None:
        """Sync all segment files and their directory entries."""
        self.sealed.sync()
        if self.active is not None:
            self.active.sync()
        self._sync_folders()

    def _sync_folders(self) -> None:
        for folder in self.unsynced_folders:
            self.files.sync_folder(folder)
        self.unsynced_folders.clear()

    def close(self) -> None:
        """Close all files, synced or not. Closing twice is allowed."""
        active, self.active = self.active, None
        try:
            self.sealed.close()
        finally:
            if active is not None:
                active.close()
