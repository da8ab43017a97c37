"""A merge makes one new segment out of a run: consecutive sealed segments.

It works in steps, so that other work on the log can run in between. The files have temporary names
until they are complete and durable; `Log.swap` then renames them and replaces the run.

    00000000000000001000-3.log.new, .index.new   while it is made
    00000000000000001000-3.log, .index           from the swap on

The chain is rebuilt: the first batch carries what the run's first one carried, the others their
predecessor's digest. The batch after the run still carries the digest of a batch that is gone,
which is therefore kept as the `bridge` (`Compacted` in `segments/sealed.py`).
"""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

from ..batches.batch import Batch
from ..errors import OffsetOutOfRange
from ..filesystem import Buffer
from ..segments.names import SegmentName
from ..segments.sealed import Compacted, SealedSegment, VerifyCursor
from .batch_rewriter import BatchRewriter
from .source import CompactableLog


class Run(NamedTuple):
    """Consecutive sealed segments, covering `[base_offset, end_offset)`."""

    base_offset: int
    end_offset: int
    generation: int
    """The generation of the compacted segment that replaces these segments."""

    @classmethod
    def of(cls, segments: list[SealedSegment]) -> Run:
        generation = 1 + max(each.generation for each in segments)
        return cls(segments[0].base_offset, segments[-1].next_offset, generation)


class MergedSegment(NamedTuple):
    """The result of a merge: the new segment."""

    size: int
    """The size of the new segment's data file, in bytes."""
    records: int
    digest: bytes
    bridge: bytes


class Merge:
    """The merge of consecutive sealed segments into a new one; at most one at a time per log."""

    def __init__(self, log: CompactableLog, run: Run, *, keeps_positions: bool = False) -> None:
        """Create the new segment's temporary files. Raises OSError."""
        self.run = run
        self.made: MergedSegment | None = None
        """The result, once everything is written and durable."""
        self.records_before = 0
        """Number of input records read so far."""
        self._log = log
        self._keeps_positions = keeps_positions
        self._cursor = VerifyCursor(run.base_offset, swaps=log.swaps)
        self._rewriter: BatchRewriter | None = None
        self._writer = log.new_segment(SegmentName(run.base_offset, run.generation))

    def step(self, bytes_max: int, bitmap: Callable[[Batch], Buffer]) -> int:
        """Rewrite the next batches and return their size in bytes; the last step sets `made`.

        `bitmap` gives the kept records of a batch. Raises DamagedBatch (start again after the
        repair), OffsetOutOfRange if the run was trimmed away, OSError.
        """
        assert self.made is None
        assert self._cursor.swaps == self._log.swaps
        log, end_offset = self._log, self.run.end_offset
        if log.first_offset > self.run.base_offset:
            raise OffsetOutOfRange(self.run.base_offset, log.first_offset, log.log_end_offset)
        self._cursor, batches = log.read_verified(self._cursor, bytes_max, end=end_offset)
        self.records_before += sum(batch.count for batch in batches)
        if self._rewriter is None:
            self._rewriter = BatchRewriter(
                self.run.base_offset, batches[0].chain, keeps_positions=self._keeps_positions
            )
        written = [out for batch in batches for out in self._rewriter.add(batch, bitmap(batch))]
        is_last = self._cursor.offset == end_offset
        if is_last:
            written += self._rewriter.finish()
        if written:
            self._writer.append(written)
        if is_last:
            bridge = self._cursor.digest or self._next_chain_digest()
            self._writer.finish(self._rewriter.chain)
            self.made = MergedSegment(
                self._writer.size, self._rewriter.count, self._rewriter.chain, bridge
            )
        return sum(batch.size for batch in batches)

    def _next_chain_digest(self) -> bytes:
        """Return the chain digest that the first batch after the merged segments must carry."""
        if self.run.end_offset == self._log.log_end_offset:
            return self._log.last_digest
        return self._log.read(self.run.end_offset, 0, below_start=True)[0].chain

    @property
    def first_offset(self) -> int | None:
        """The offset of the first record kept so far, if any."""
        return self._rewriter.first_offset if self._rewriter is not None else None

    def abandon(self) -> None:
        """Remove the temporary files, leaving the input segments unchanged."""
        self._writer.abandon()


def swap(log: CompactableLog, run: Run, made: MergedSegment, *, materializes: bool = False) -> None:
    """Replace the segments of `run` with the merged segment `made`.

    Set `materializes` if the new segment replaces a segment reference; see `Log.swap`.
    """
    seam = Compacted(run.base_offset, run.generation, made.digest, made.bridge)
    new = SealedSegment(run.base_offset, run.end_offset, made.size, run.generation, seam)
    log.swap(new, settles=materializes)
