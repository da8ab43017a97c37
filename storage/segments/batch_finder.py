"""Look-up of batches in a segment's data file, using offset index entries as hints.

A hint is an index entry. It is right if the batch at its position begins at its offset. Otherwise
either the hint is wrong or the store is damaged right there. A walk from the previous hint decides:
batches are contiguous, so it reaches the hint's offset at the hint's position, or shows that the
hint is wrong. A wrong index is rebuilt, which costs only time; damage needs another copy.
"""

from __future__ import annotations

import logging
from collections.abc import Callable

from ..batches.batch import BATCH_BYTES_MAX, BATCH_HEADER_SIZE, EXTENT, Batch, parse_batch
from ..errors import CorruptBatch, DamagedBatch
from .offset_index import START, IndexEntry, OffsetIndex
from .store import Store
from .walk import Walk

_logger = logging.getLogger(__name__)


class BatchFinder:
    """A finder of batches in one segment's store, which also repairs the offset index.

    It only reads the store. No index entry is trusted until the batch at its position confirms it,
    so a wrong index causes a rebuild, never a wrong result.
    """

    def __init__(self, store: Store, index: OffsetIndex, base_offset: int, interval: int) -> None:
        self._store = store
        self._index = index
        self._base_offset = base_offset
        self._interval_bytes = interval

    def from_offset[T](self, offset: int, step: Callable[[IndexEntry], T]) -> T:
        """Call `step` with the last index entry at or before `offset`, and return its result.

        If the entry proves wrong, the index is corrected and `step` is retried.

        Raises the DamagedBatch that the step raised, or one before it.
        """
        return self._with_index_hint(lambda: self._index.find(offset - self._base_offset), step)

    def from_position[T](self, position: int, step: Callable[[IndexEntry], T]) -> T:
        """Call `step` with the last index entry at or before byte `position`; see `from_offset`."""
        return self._with_index_hint(lambda: self._index.find_position(position), step)

    def skip_to(self, offset: int) -> Batch | None:
        """Return the batch that holds `offset`, skipping earlier batches without validating them.

        Returns None on any inconsistency.
        """
        relative_offset, start, end = self._index.around(offset - self._base_offset)
        length = (self._store.size if end is None else end) - start
        if length > self._interval_bytes + BATCH_BYTES_MAX:  # hints are missing
            return None
        chunk = self._store.read_at(start, length)
        position, due_offset = 0, self._base_offset + relative_offset
        position_max = len(chunk) - BATCH_HEADER_SIZE
        while position <= position_max:
            size, span, base_offset = EXTENT.unpack_from(chunk, position)
            if base_offset != due_offset or not span:
                return None
            due_offset += span
            if offset < due_offset:
                try:
                    return parse_batch(chunk[position : position + size])
                except CorruptBatch:
                    return None
            position += size
        return None

    def locate(self, offset: int) -> tuple[int, bytes | None]:
        """Return the position of the batch at `offset`, damaged or not, and the previous digest.

        The digest is None for the store's first batch. Raises DamagedBatch if an earlier batch on
        the way is damaged, ValueError if no batch begins at `offset`.
        """
        if offset == self._base_offset:
            return 0, None
        following = IndexEntry(offset - self._base_offset, self._store.size)
        walk = self._scan_towards(following, lambda walk: walk.next_offset >= offset)
        if walk.next_offset != offset or walk.last is None:
            raise ValueError(f"no batch begins at offset {offset}")
        return walk.position, walk.last.digest()

    def stride(self, hint: IndexEntry) -> int:
        """Return the bytes from index entry `hint` to the next; by default one index interval."""
        following = self._index.after(hint)
        if (
            following is None
            or following.position - hint.position > self._interval_bytes + BATCH_BYTES_MAX
        ):
            return self._interval_bytes  # no two hints are so far apart, unless some are missing
        return following.position - hint.position

    def walk(self, start: IndexEntry, is_reached: Callable[[Walk], bool]) -> Walk:
        """Scan batches from `start` until `is_reached` is true, or to the end.

        Raises DamagedBatch.
        """
        walk = Walk(self._base_offset, start, self._interval_bytes)
        try:
            walk.run_until(self._store, is_reached, self.stride(start))
        except CorruptBatch as error:
            raise self.damage_error(error, walk.next_offset) from error
        return walk

    def walk_all(self) -> Walk:
        """Scan all batches of the segment. Raises DamagedBatch."""
        walk = Walk(self._base_offset, START, self._interval_bytes)
        try:
            walk.run(self._store)
        except CorruptBatch as error:
            raise self.damage_error(error, walk.next_offset) from error
        return walk

    def index_from(self, start: IndexEntry) -> None:
        """Scan from the batch at `start`, and extend a short index. Raises DamagedBatch."""

        def add_to_index(walk: Walk) -> bool:
            if walk.position < self._store.size:
                self._index.add(walk.next_offset - self._base_offset, walk.position)
            return False

        self.walk(start, add_to_index)

    def damage_error(self, error: CorruptBatch, offset: int) -> DamagedBatch:
        """Return the DamagedBatch for `error` in the batch expected at `offset`."""
        return DamagedBatch(
            self._store.path,
            error.position,
            error.reason,
            base_offset=self._base_offset,
            offset=offset,
        )

    def check_index(self, walk: Walk, *, may_be_unsaved: bool = False) -> None:
        """Replace the offset index if it differs from the entries that a full scan collected.

        With `may_be_unsaved`, a missing index is normal, and is not logged.
        """
        found = self._index.entries()
        if found == walk.entries:
            return
        is_unsaved = may_be_unsaved and self._index.invalid_reason is None
        if (found or is_unsaved) and found == walk.entries[: len(found)]:
            # Merely short: its newest page did not reach the disk before a crash.
            self._index.replace(walk.entries)
        else:
            reason = "missing or empty" if not found else "does not match the segment"
            self._replace_index(walk, self._index.invalid_reason or reason)

    def _with_index_hint[T](
        self, find: Callable[[], IndexEntry], step: Callable[[IndexEntry], T]
    ) -> T:
        while True:
            hint = find()
            try:
                return step(hint)
            except DamagedBatch as damage:
                # An error beyond the hinted batch cannot be caused by the hint.
                if hint == START or damage.position > hint.position or self._is_valid_entry(hint):
                    raise
            self._correct_index(hint)

    def _is_valid_entry(self, hint: IndexEntry) -> bool:
        """Return whether a batch should begin at `hint`. Raises DamagedBatch for earlier damage."""
        walk = self._scan_towards(hint, lambda walk: walk.position >= hint.position)
        return (walk.next_offset - self._base_offset, walk.position) == hint

    def _scan_towards(self, goal: IndexEntry, is_reached: Callable[[Walk], bool]) -> Walk:
        """Scan batches from the last valid index entry before `goal` until `is_reached` is true."""
        entries = [
            entry
            for entry in self._index.entries()
            if entry.relative_offset < goal.relative_offset and entry.position < goal.position
        ]
        for start in reversed(entries):
            try:
                return self.walk(start, is_reached)
            except DamagedBatch as damage:
                if damage.position > start.position:
                    raise
        return self.walk(START, is_reached)

    def _correct_index(self, wrong: IndexEntry) -> None:
        try:
            self._replace_index(self.walk_all(), "an entry points to the wrong position")
        except DamagedBatch:
            # Keep the other entries: only they lead to the batches after the damage.
            self._index.replace([entry for entry in self._index.entries() if entry != wrong])

    def _replace_index(self, walk: Walk, reason: str) -> None:
        self._index.replace(walk.entries)
        if self._index.was_declined:
            return  # the file of a live writer normally lags
        facts = {"path": self._index.path, "reason": reason}
        _logger.warning("offset index rebuilt: %s: %s", self._index.path, reason, extra=facts)
