"""Skips the parts of a stream that have no record in a range of time.

Clients set timestamps in any order, so a range of time has no first and last offset. Instead a scan
asks before each read how far it may jump, by the times of segments and of their blocks.
"""

from __future__ import annotations

from contextlib import nullcontext
from functools import partial
from typing import Final

from cute_logger.storage.batches.batch import Batch
from cute_logger.storage.indexes.time_blocks import BLOCK_BYTES, Block, SegmentBlocks, build_blocks

from ...errors import OffsetTrimmed
from ...runtime import clock
from ...state.segment_table import SegmentRow
from ...state.stream import Stream
from ..indexes.indexer import Indexer
from ..indexes.segment_content import filter_name
from ..indexes.time_content import TimeContent
from .parts import JOB_COST, Budget, Reader
from .reverse_reader import ReverseReader

BUDGET_BYTES: Final = 512 << 20
"""Cost that one page may spend on making and loading blocks."""
BUDGET_S: Final = 2.0
"""Time that it may spend on that, well before a client gives up on it."""
SAVED_FROM_BYTES: Final = 4 << 20
"""Size of a stream from which the blocks of its sealed segments are saved."""
NEWEST_BYTES: Final = 32 << 10
"""Stored bytes at a stream's end that are scanned rather than given a block, which may be tiny."""
_PIECE_BLOCKS: Final = 6
_STEP_COST: Final = 1 << 10
"""Cost of passing one known block or segment."""
_STEPS_AT_A_TIME: Final = 1_000


class _StreamDeleted(Exception):
    """The stream was deleted."""


class TimeSkip:
    """The skips of one page, in one stream or several.

    The results are hints: every record that is read must still be checked. Once the budget is spent
    nothing more is skipped, and the next page continues. Both methods raise Unreadable.
    """

    def __init__(
        self, indexer: Indexer, reader: Reader, times: range | None, budget: Budget | None
    ) -> None:
        """Skip by `times` (ms), or never if that is None."""
        self.may_read = True
        """False to use only existing blocks, while an index reads less than making them would."""
        self._indexer = indexer
        self._reader = reader
        self._times = times
        self._budget = budget
        self._left = BUDGET_BYTES
        self._steps = 0
        self._spent_s = 0.0

    async def skip_forward(self, stream: Stream, start: int, end: int) -> int:
        """Return the first offset from `start` on that may be in the range; at most `end`."""
        end = min(end, stream.next_offset)
        while start < end and (block := await self._skippable_block(stream, start, is_down=False)):
            start = min(block.end, end)
        return start

    async def skip_backward(self, stream: Stream, start: int, end: int) -> int:
        """Return the last offset below `end` that may be in the range, plus 1; at least `start`."""
        while start < end and (block := await self._skippable_block(stream, end - 1, is_down=True)):
            end = max(block.start, start, min(end - 1, stream.log_start_offset))
        return end

    async def _skippable_block(self, stream: Stream, offset: int, *, is_down: bool) -> Block | None:
        """Return a block that holds `offset` and has no record in the range, if there is one."""
        is_spent = self._left <= 0 or self._spent_s > BUDGET_S
        if self._times is None or is_spent or offset < stream.log_start_offset:
            return None
        if (row := stream.segments.row_at(offset)) is None:
            return None
        self._left -= _STEP_COST
        self._steps += 1
        if not self._steps % _STEPS_AT_A_TIME:
            await self._reader.yield_to_writes()
        name = filter_name(row)
        content = self._indexer.time_files(stream) if _is_saved(stream) else None
        known = self._indexer.blocks.of(stream, name)
        if content is not None and row is not stream.segments.newest():
            if name not in content.totals and not known.blocks:
                await self._load(content, row, known)
            total = content.totals.get(name)
            if total is not None and total.start <= offset and not total.overlaps(self._times):
                return total
            if total is not None and not known.blocks:  # evicted
                await self._load(content, row, known)
        offsets = range(max(row.base_offset, stream.log_start_offset), row.end_offset)
        if offset not in offsets:
            return None
        found = known.at(offset, offsets)
        if isinstance(found, range) and self.may_read and not _is_newest(stream, row, found):
            began = clock.now()
            if content is not None:
                content.pause_reads(began)
            async with self._budget.turn() if self._budget else nullcontext():
                gap = known.at(offset, offsets)
                for block in await self._build_block(stream, row, gap, offset, is_down=is_down):
                    known.add(block, offsets)
            self._spent_s += clock.now() - began
            self._indexer.blocks.of(stream, name)
            found = known.at(offset, offsets)
        return None if isinstance(found, range) or found.overlaps(self._times) else found

    async def _load(self, content: TimeContent, row: SegmentRow, known: SegmentBlocks) -> None:
        """Fill `known` from the segment's file, if it has a valid one."""
        name = filter_name(row)
        if content.built is not None and name not in content.built:
            return
        self._left -= BLOCK_BYTES
        began = clock.now()
        blocks = await self._reader.run(partial(self._indexer.files.load_blocks, content.ref, name))
        self._spent_s += clock.now() - began
        if blocks is None:
            content.discard(name)
        else:
            known.blocks = blocks
            content.record_total(name, blocks)
            self._indexer.blocks.of(content.stream, name)

    async def _build_block(
        self, stream: Stream, row: SegmentRow, gap: range | Block, offset: int, *, is_down: bool
    ) -> list[Block]:
        """Read the part of `gap` that begins or ends with `offset`, and return its blocks."""
        if not isinstance(gap, range):  # another page has filled it meanwhile
            return []

        async def read(start: int, bytes_max: int) -> list[Batch]:
            if not (found := await self._reader.batches(stream, start, bytes_max)):
                raise _StreamDeleted
            return found

        try:
            if is_down:
                descent = ReverseReader(read, offset + 1, _bytes_per_offset(row))
                batches = await descent.next(gap.start, _PIECE_BLOCKS * BLOCK_BYTES)
            else:
                batches = await read(offset, _PIECE_BLOCKS * BLOCK_BYTES)
                batches = [each for each in batches if each.base_offset < gap.stop]
        except OffsetTrimmed, _StreamDeleted:
            return []  # the caller's read finds out
        if not batches:
            return []
        job, budget = partial(build_blocks, batches), self._budget
        blocks, cost = await (budget.run(job, JOB_COST) if budget else self._reader.run(job))
        self._left -= max(cost, BLOCK_BYTES)
        return blocks


def _is_saved(stream: Stream) -> bool:
    return len(stream.segments) > 1 and stream.size_bytes >= SAVED_FROM_BYTES


def _is_newest(stream: Stream, row: SegmentRow, gap: range) -> bool:
    """Return whether `gap` is a short end of the stream, as a subscriber finds at every append."""
    return gap.stop >= stream.next_offset and len(gap) * _bytes_per_offset(row) < NEWEST_BYTES


def _bytes_per_offset(row: SegmentRow) -> float:
    return row.size_bytes / (row.end_offset - row.base_offset)
