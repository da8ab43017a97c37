"""A segment reference: a placeholder batch that points to one segment of a staging stream.

It has no records, a `span` of as many offsets as that segment has, and codec 9. Its body is two
little-endian u64: the staging stream's id, and the segment's base offset there. A reference is
alone in its own segment, so that the staged batches can replace it like a compacted segment.

The staged batches share the reference's position in the global order, unless it is *numbered*. Its
body then has a third u64, which is added to each staged batch's own number. A restored topic has
such references, because its partitions' batches alternate.
"""

from __future__ import annotations

import struct
from collections.abc import Iterable, Iterator
from typing import Final

from ..errors import CorruptBatch
from .batch import BATCH_HEADER_SIZE, Batch, build_batch
from .codec import CODEC_REFERENCE

_BODY: Final = struct.Struct("<QQ")
_NUMBERED_BODY: Final = struct.Struct("<QQQ")


def reference_body(staging_id: int, start: int, first_number: int | None = None) -> bytes:
    if first_number is None:
        return _BODY.pack(staging_id, start)
    return _NUMBERED_BODY.pack(staging_id, start, first_number)


def is_reference(batch: Batch) -> bool:
    return batch.codec == CODEC_REFERENCE and not batch.count


def is_numbered_reference(batch: Batch) -> bool:
    return is_reference(batch) and batch.size == BATCH_HEADER_SIZE + _NUMBERED_BODY.size


def source_of(reference: Batch) -> tuple[int, int]:
    """Return the id of the reference's staging stream, and the offset of its first record there."""
    staging_id, start = _BODY.unpack_from(reference.body)
    return staging_id, start


def rebase_batch(reference: Batch, batch: Batch, chain: bytes) -> Batch:
    """Return a staged batch with the offsets, timestamp, term and Raft index of `reference`."""
    number = reference.number
    if is_numbered_reference(reference):
        *_, first_number = _NUMBERED_BODY.unpack(reference.body)
        number = first_number + batch.number
    return build_batch(
        batch.body,
        count=batch.count,
        span=batch.span,
        base_offset=reference.base_offset + batch.base_offset - source_of(reference)[1],
        timestamp=reference.timestamp,
        max_timestamp=max(reference.timestamp, batch.max_timestamp),
        term=reference.term,
        index=reference.index,
        chain=chain,
        codec=batch.codec,
        number=number,
    )


def resolve_batches(reference: Batch, batches: Iterable[Batch]) -> Iterator[Batch]:
    """Yield the staged segment's `batches` at the reference's offsets, each with its chain.

    Raises CorruptBatch if they do not fill its span.
    """
    due = reference.base_offset
    for batch in batches:
        rebased = rebase_batch(reference, batch, reference.chain)
        if rebased.base_offset != due:
            break
        due = rebased.next_offset
        yield rebased
    if due != reference.next_offset:
        raise CorruptBatch(None, 0, f"staging stream is missing the record for offset {due}")
