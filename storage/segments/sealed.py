"""Descriptions of sealed segments, and of a position in their hash chain.

A log and its compaction both use them.
"""

from __future__ import annotations

from typing import NamedTuple

from .names import SegmentName


class Compacted(NamedTuple):
    """The generation and the digests of a segment that compaction made.

    The batch after it is chained to a batch that is gone: it carries `bridge`, not `digest`.
    """

    base_offset: int
    generation: int
    digest: bytes
    """The digest of the segment's last batch."""
    bridge: bytes
    """The digest of the last batch of the segments that compaction replaced with this one."""


class SealedSegment(NamedTuple):
    base_offset: int
    next_offset: int
    size: int
    """The size of the segment's data file, in bytes."""
    generation: int = 0
    seam: Compacted | None = None
    """Hash chain digests; None if the segment is not compacted, or no checkpoint stored them."""

    @property
    def name(self) -> SegmentName:
        return SegmentName(self.base_offset, self.generation)


class VerifyCursor(NamedTuple):
    """The offset at which verification continues, and what is known of the batch before it."""

    offset: int = 0
    last_offset: int | None = None
    """The previous batch's base offset, where a broken hash chain is reported.

    None if that batch is unknown or has already been verified against a compaction digest.
    """
    digest: bytes | None = None
    """The `chain` that the next batch has to carry; None if unknown."""
    swaps: int = 0
    """`Log.swaps` when the cursor was made: after a compaction the batches may differ."""
