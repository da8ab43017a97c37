"""The writer of a whole new segment under a temporary name: a compacted or a fetched one."""

from __future__ import annotations

from ..batches.batch import Batch
from ..filesystem import FileSystem
from .names import NEW_SUFFIX, SegmentName, segment_paths
from .offset_index import START, IndexEntry, OffsetIndex
from .store import Store
from .time_index import TimeIndex


class SegmentWriter:
    """A writer of consecutive batches and their indexes."""

    def __init__(self, files: FileSystem, folder: str, name: SegmentName, interval: int) -> None:
        """Create the temporary store, removing the files of an earlier attempt."""
        self._files = files
        self._base_offset = name.base_offset
        self._paths = [path + NEW_SUFFIX for path in segment_paths(folder, name)]
        self._interval_bytes = interval
        self._entries: list[IndexEntry] = []
        self._times = TimeIndex(interval)
        self._remove()
        self._store = Store.create(files, self._paths[0])

    @property
    def size(self) -> int:
        return self._store.size

    def append(self, batches: list[Batch]) -> None:
        position = self._store.size
        for batch in batches:
            relative_offset = batch.base_offset - self._base_offset
            before = self._entries[-1] if self._entries else START
            if position - before.position >= self._interval_bytes:
                self._entries.append(IndexEntry(relative_offset, position))
            self._times.add(relative_offset, position, batch.max_timestamp)
            position += batch.size
        self._store.append([batch.data for batch in batches])

    def finish(self, digest: bytes) -> None:
        """Sync the data file and write the indexes; `digest` is that of the segment's last batch.

        The files keep their temporary names, and the folder is not synced.
        """
        self._store.sync()
        self._store.close()
        index = OffsetIndex(self._files, self._paths[1], self._interval_bytes)
        index.replace(self._entries)
        index.seal()
        if len(self._times):
            self._times.save(self._files, self._paths[2], digest)

    def abandon(self) -> None:
        self._store.close()
        self._remove()

    def _remove(self) -> None:
        for path in self._paths:
            if self._files.exists(path):
                self._files.remove(path)
