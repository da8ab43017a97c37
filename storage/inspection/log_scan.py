"""The scan of a stopped node's log yields its batches in order, each checked against the last.

A `Log` checks only what is read. This checks everything: checksums, offsets without a gap, the
chain of digests, and that the offset index points at batches.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import NamedTuple

from ..batches.batch import CHAIN_START, Batch
from ..errors import CorruptBatch
from ..filesystem import FileSystem
from ..log.state import Compacted
from ..segments.offset_index import read_entries
from ..segments.store import Store
from .findings import Finding

_CHUNK_BYTES = 1024 * 1024


class FilePart(NamedTuple):
    """A file whose first `end - start` bytes hold the byte range [start, end) of a segment."""

    path: str
    start: int
    end: int


class LocatedBatch(NamedTuple):
    path: str
    position: int
    """The batch's position in the segment."""
    batch: Batch


class LogScan:
    """One pass over a log's segments, ascending."""

    def __init__(self, files: FileSystem) -> None:
        self.next_offset: int | None = None
        """The offset at which the next batch has to begin; None if unknown."""
        self.digest: bytes | None = None
        """The digest of the newest batch; None if unknown."""
        self._files = files

    def scan_segment(
        self,
        base_offset: int,
        parts: Sequence[FilePart],
        *,
        known_durable: int,
        seam: Compacted | None = None,
    ) -> Iterator[LocatedBatch | Finding]:
        """Yield the batches of the next segment, up to the first bad one.

        An error at a position below `known_durable` is damage, a later one the remains of a crash.
        For a compacted segment, `seam` says what the next segment's first batch carries.
        """
        if self.next_offset not in (None, base_offset):
            reason = f"expected a segment at offset {self.next_offset}, got one at {base_offset}"
            yield self._loss_finding(parts[0].path, 0, reason, is_damage=known_durable > 0)
        if self.next_offset is None:
            self.digest = CHAIN_START if base_offset == 0 else None
        self.next_offset = base_offset
        for part in parts:
            try:
                yield from self._scan_part(part)
            except CorruptBatch as error:
                is_damage = part.start + error.position < known_durable
                yield self._loss_finding(
                    part.path, error.position, error.reason, is_damage=is_damage
                )
                return
        if seam is None:
            return
        if self.digest != seam.digest:
            reason = "last batch does not match the digest recorded by compaction"
            yield self._loss_finding(
                parts[-1].path, parts[-1].start, reason, is_damage=known_durable > 0
            )
        else:
            self.digest = seam.bridge

    def scan_continuation(self, part: FilePart) -> Iterator[LocatedBatch | Finding]:
        """Yield the batches of a file that begins in mid-segment, none of it known durable."""
        self.next_offset = self.digest = None
        try:
            yield from self._scan_part(part)
        except CorruptBatch as error:
            yield self._loss_finding(part.path, error.position, error.reason, is_damage=False)

    def _scan_part(self, part: FilePart) -> Iterator[LocatedBatch]:
        length = part.end - part.start
        if not length:
            return
        if not self._files.exists(part.path):
            raise CorruptBatch(part.path, 0, f"file is missing: expected {length} bytes")
        file = self._files.open(part.path)
        store = Store(
            part.path, file, min(file.size(), length), is_dirty=False, is_known_durable=True
        )
        try:
            position = 0
            for batches in store.scan(0, _CHUNK_BYTES):
                for batch in batches:
                    self._check_batch(batch, part.path, position)
                    yield LocatedBatch(part.path, part.start + position, batch)
                    position += batch.size
            if store.size < length:
                reason = f"file is truncated: expected {length} bytes"
                raise CorruptBatch(part.path, store.size, reason)
        finally:
            store.close()

    def _check_batch(self, batch: Batch, path: str, position: int) -> None:
        if self.next_offset not in (None, batch.base_offset):
            reason = f"expected base offset {self.next_offset}, got {batch.base_offset}"
            raise CorruptBatch(path, position, reason)
        if self.digest not in (None, batch.chain):
            raise CorruptBatch(path, position, "batch does not continue the hash chain")
        self.next_offset, self.digest = batch.next_offset, batch.digest()

    def _loss_finding(self, path: str, position: int, reason: str, *, is_damage: bool) -> Finding:
        offset, self.next_offset, self.digest = self.next_offset, None, None
        return Finding(path, position, reason, is_damage=is_damage, offset=offset)


class IndexCheck:
    """A check of an offset index against its segment's batches, given to `check_batch` in order."""

    def __init__(self, files: FileSystem, path: str, base_offset: int) -> None:
        """Read the index file. A missing one is not an error: it is built when needed."""
        self.path = path
        self.fault: str | None = None
        """The reason why the index does not fit the batches, once one is found."""
        self.position = 0
        """The byte position of `fault` in the index file."""
        self._base_offset = base_offset
        self._number = 0
        try:
            self._entries = read_entries(files, path) if files.exists(path) else []
        except ValueError as error:
            self._entries, self.fault = [], str(error)

    def check_batch(self, placed: LocatedBatch) -> None:
        if self._number == len(self._entries) or self.fault is not None:
            return
        offset, position = self._entries[self._number]
        if position > placed.position:
            return
        if (position, offset) == (placed.position, placed.batch.base_offset - self._base_offset):
            self._number += 1
            return
        self.fault = f"the entry for offset {self._base_offset + offset} points to byte {position}"
        self.fault += " of the segment, where no such batch begins"
        self.position = 8 * self._number

    def end(self) -> None:
        """Set `fault` if index entries remain after all batches were passed to `check_batch`."""
        if self._number < len(self._entries) and self.fault is None:
            self.fault = "an entry points past the end of the segment"
            self.position = 8 * self._number
