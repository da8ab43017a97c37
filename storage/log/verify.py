"""Verifying a log: checksums, offsets, and the hash chain, which reads do not check."""

from __future__ import annotations

from typing import NamedTuple

from ..batches.batch import Batch
from .log import Log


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


def verify(log: Log, at: VerifyCursor, bytes_max: int) -> tuple[VerifyCursor, int]:
    """Verify up to `bytes_max` of batches, at least one; return the new cursor and bytes read.

    Raises DamagedBatch. If two good batches do not belong together, the first is blamed when the
    cursor knows it, so that it is compared with another node's copy before the second.
    """
    at, batches = read_verified(log, at, bytes_max)
    return at, sum(batch.size for batch in batches)


def read_verified(
    log: Log, at: VerifyCursor, bytes_max: int, *, end: int | None = None
) -> tuple[VerifyCursor, list[Batch]]:
    """Verify the next batches that begin before `end`; return the cursor and the batches."""
    if at.offset < log.first_offset:
        at = VerifyCursor(log.first_offset, swaps=log.swaps)
    if at.swaps != log.swaps:
        is_at_end = at.offset >= log.log_end_offset
        start = log.log_end_offset if is_at_end else log.segment_range(at.offset).start
        at = VerifyCursor(start, swaps=log.swaps)
    batches = log.read(at.offset, bytes_max, below_start=True, end=end)
    if end is not None:
        batches = [batch for batch in batches if batch.base_offset < end]
    for batch in batches:
        if at.digest not in (None, batch.chain):
            blamed = batch.base_offset
            if at.last_offset is not None and at.last_offset >= log.first_offset:
                blamed = at.last_offset
            reason = f"the batch at offset {batch.base_offset} does not continue the hash chain"
            raise log.distrust(blamed, reason)
        at = VerifyCursor(batch.next_offset, batch.base_offset, log.chain.after(batch), log.swaps)
        if log.chain.is_seam(batch.next_offset):
            # `chain.after` has checked this batch against the seam: a broken link is the next
            # one's.
            at = at._replace(last_offset=None)
    return at, batches
