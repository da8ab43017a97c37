"""The verification of a piece's bytes as they arrive.

A scan knows nothing of the snapshot, so its result holds for every later offer. It checks each
batch against the previous one, and keeps both ends of that chain. `Staging` compares those with the
piece's neighbours and with the checkpoint.
"""

from __future__ import annotations

from typing import NamedTuple

from cute_logger.storage.batches.batch import BATCH_HEADER_SIZE, Batch, batch_size
from cute_logger.storage.errors import IncompleteBatch
from cute_logger.storage.segments.offset_index import OffsetIndex
from cute_logger.storage.segments.store import parse_all


class Link(NamedTuple):
    """The chain digest and the base offset of a batch."""

    chain: bytes
    offset: int


class PieceScan:
    """Verifies the checksums, offsets and chain digests of consecutive bytes of a segment."""

    def __init__(self) -> None:
        self.verified_bytes = 0
        """Size of the whole batches that are verified."""
        self.first: Link | None = None
        self.following: Link | None = None
        """The link that the batch after the verified ones must have."""
        self.error: str | None = None
        """The reason why the batch after the verified ones is invalid, if it is."""
        self.index: OffsetIndex | None = None
        """The offset index to which the batches are added, if any."""
        self._partial = bytearray()
        """The beginning of the next batch."""
        self._next_batch_bytes = 0
        """The size of the next batch; 0 if it is not known yet."""
        self._seen_bytes = 0

    @property
    def received_bytes(self) -> int:
        return self.verified_bytes + len(self._partial)

    def reaches_beyond(self, size: int) -> bool:
        """Return whether the result depends on more than the first `size` bytes."""
        return size < self._seen_bytes

    def add(self, data: bytes) -> None:
        """Verify the bytes that follow `received_bytes`; do nothing after an error."""
        if self.error is not None:
            return
        self._partial += data
        self._seen_bytes = self.received_bytes
        if len(self._partial) < self._next_batch_bytes:
            return
        chunk = bytes(self._partial)
        self._drop_partial()
        batches, end, error = parse_all(chunk)
        for batch in batches:
            if self.following not in (None, (batch.chain, batch.base_offset)):
                self.error = f"batch {batch.base_offset} does not follow the previous one"
                return
            self._accept(batch)
        if isinstance(error, IncompleteBatch):
            self._partial += chunk[end:]
            if len(self._partial) >= BATCH_HEADER_SIZE:
                self._next_batch_bytes = batch_size(chunk, end)
        elif error is not None:
            self.error = f"byte {self.verified_bytes}: {error.reason}"

    def _accept(self, batch: Batch) -> None:
        if self.first is None:
            self.first = Link(batch.chain, batch.base_offset)
        if self.index is not None:
            self.index.add(batch.base_offset - self.first.offset, self.verified_bytes)
        self.following = Link(batch.digest(), batch.next_offset)
        self.verified_bytes += batch.size

    def _drop_partial(self) -> None:
        self._partial = bytearray()
        self._next_batch_bytes = 0

    def suspend(self) -> None:
        """Free the buffers; the scan can continue from `verified_bytes`."""
        self._drop_partial()
        self.index = None
