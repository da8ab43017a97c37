"""A sequential scan of a segment's batches, for recovery and for building an index."""

from __future__ import annotations

from collections.abc import Callable

from ..batches.batch import Batch
from ..errors import CorruptBatch
from .offset_index import IndexEntry
from .store import Store

_CHUNK_BYTES = 1024 * 1024


class Walk:
    """A walk that checks that batches follow without a gap, and collects index entries."""

    def __init__(self, base_offset: int, start: IndexEntry, interval_bytes: int) -> None:
        self.position = start.position
        self.next_offset = base_offset + start.relative_offset
        self.last: Batch | None = None
        self.entries: list[IndexEntry] = []
        self._base_offset = base_offset
        self._interval_bytes = interval_bytes
        self._noted_position = start.position

    def run(self, store: Store) -> None:
        """Scan to the end of the file. Raises CorruptBatch at the first invalid batch."""
        for batches in store.scan(self.position, _CHUNK_BYTES):
            for batch in batches:
                self._accept_batch(store, batch)

    def run_until(self, store: Store, is_reached: Callable[[Walk], bool], chunk_bytes: int) -> None:
        """Walk like `run`, but only until `is_reached`, reading `chunk_bytes` at a time."""
        if is_reached(self):
            return
        for batches in store.scan(self.position, chunk_bytes):
            for batch in batches:
                self._accept_batch(store, batch)
                if is_reached(self):
                    return

    def _accept_batch(self, store: Store, batch: Batch) -> None:
        if batch.base_offset != self.next_offset:
            reason = f"expected base offset {self.next_offset}, got {batch.base_offset}"
            raise CorruptBatch(store.path, self.position, reason)
        if self.position - self._noted_position >= self._interval_bytes:
            relative_offset = batch.base_offset - self._base_offset
            self.entries.append(IndexEntry(relative_offset, self.position))
            self._noted_position = self.position
        self.position += batch.size
        self.next_offset = batch.next_offset
        self.last = batch
