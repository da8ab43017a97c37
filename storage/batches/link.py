"""A link: a batch that references one segment of a staging stream (`side` in the code).

It has no records, a `span` of as many offsets as that segment has, and codec 9. Its body is two
little-endian u64: the staging stream's id, and the segment's base offset there. A link is alone in
its own segment, so that the staged batches can replace it like a compacted segment.
"""

from __future__ import annotations

import struct
from collections.abc import Iterable, Iterator
from typing import Final

from ..errors import CorruptBatch
from .batch import Batch, build_batch
from .codec import CODEC_LINK

_BODY: Final = struct.Struct("<QQ")


def link_body(side: int, start: int) -> bytes:
    return _BODY.pack(side, start)


def is_link(batch: Batch) -> bool:
    return batch.codec == CODEC_LINK and not batch.count


def source_of(link: Batch) -> tuple[int, int]:
    """Return the id of the link's staging stream, and the offset of its first record there."""
    side, start = _BODY.unpack(link.body)
    return side, start


def in_place_of(link: Batch, batch: Batch, chain: bytes) -> Batch:
    """Return a staged batch as if the link's entry had appended it."""
    return build_batch(
        batch.body,
        count=batch.count,
        base_offset=link.base_offset + batch.base_offset - source_of(link)[1],
        timestamp=link.timestamp,
        max_timestamp=max(link.timestamp, batch.max_timestamp),
        term=link.term,
        index=link.index,
        chain=chain,
        codec=batch.codec,
        number=link.number,
    )


def resolved(link: Batch, batches: Iterable[Batch]) -> Iterator[Batch]:
    """Yield the staged segment's `batches` at the link's offsets, each with the link's chain.

    Raises CorruptBatch if they do not fill its span.
    """
    due = link.base_offset
    for batch in batches:
        placed = in_place_of(link, batch, link.chain)
        if placed.base_offset != due:
            break
        due = placed.next_offset
        yield placed
    if due != link.next_offset:
        raise CorruptBatch(None, 0, f"staging stream is missing the record for offset {due}")
