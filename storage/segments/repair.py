"""Segment repair: validates replacement copies of damaged batches, and finds the bytes to write.

Other nodes have the same batches, byte for byte. A copy is written in place: the bytes it
overwrites are unreadable already, and a torn write leaves them so, which the checksum shows.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass

from ..batches.batch import Batch
from ..errors import BadCopy, CorruptBatch
from ..filesystem import Buffer
from .store import Store


@dataclass(frozen=True, slots=True)
class DamagedRange:
    """The part of a segment's data file from its first damaged batch on."""

    position: int
    end_offset: int
    """The offset at which the store's last batch ends."""
    chain: bytes | None
    """The digest of the batch before the damage; None if there is no readable one."""
    last_digest: bytes | None = None
    """The digest of the segment's last batch, if known; no later batch in the file confirms it."""

    def check(self, batches: Sequence[Batch], store: Store) -> None:
        """Raise BadCopy unless `batches` are a valid replacement for the start of this range.

        They must have no gap, be chained to the batches before and after them, and end where the
        store does if they are its last.
        """
        chain, position, due_offset = self.chain, self.position, batches[0].base_offset
        for batch in batches:
            if batch.base_offset != due_offset:
                raise BadCopy(f"expected base offset {due_offset}, got {batch.base_offset}")
            if chain is not None and batch.chain != chain:
                raise BadCopy(f"the batch at offset {due_offset} does not continue the hash chain")
            chain, position, due_offset = batch.digest(), position + batch.size, batch.next_offset
        is_last = due_offset == self.end_offset
        if (
            due_offset > self.end_offset
            or position > store.size
            or is_last != (position == store.size)
        ):
            raise BadCopy(f"length mismatch: the copy ends at offset {due_offset}, byte {position}")
        if is_last and self.last_digest not in (None, chain):
            raise BadCopy(f"digest mismatch in the compacted segment ending at offset {due_offset}")
        following = _batch_if_readable(store, position)
        if (
            following is not None
            and following.base_offset == due_offset
            and following.chain != chain
        ):
            raise BadCopy(
                f"the batch at offset {due_offset} does not continue the copy's hash chain"
            )


def differing_ranges(
    batches: Sequence[Batch], position: int, store: Store
) -> Iterator[tuple[int, list[Buffer]]]:
    """Yield (position, buffers) for each stretch of `batches` that differs from the store."""
    start, buffers = position, list[Buffer]()
    for batch in batches:
        if store.read_at(position, batch.size) == batch.data:
            if buffers:
                yield start, buffers
            start, buffers = position + batch.size, []
        else:
            buffers.append(batch.data)
        position += batch.size
    if buffers:
        yield start, buffers


def _batch_if_readable(store: Store, position: int) -> Batch | None:
    try:
        return store.batch_at(position)
    except CorruptBatch:
        return None
