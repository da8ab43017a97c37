"""The time blocks that this node knows: a bounded cache, and a file per sealed segment.

A read of a range of time makes the blocks that it needs (`search/time_skip.py`). For a large
stream it also starts the indexer on the rest, so that later reads find them, also after a restart.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Sequence
from functools import partial
from typing import Final

from cute_logger.storage.batches.batch import Batch
from cute_logger.storage.indexes.time_blocks import Block, SegmentBlocks, build_blocks, merge_blocks

from ...state.machine import StateMachine
from ...state.stream import Stream
from .files import TIMES, FilterName, IndexFiles
from .segment_content import SegmentContent
from .steps import JobStep, Plan, ReadStep

BLOCKS_MAX: Final = 50_000
"""Number of blocks in memory, about 300 bytes each; enough for 12 GiB of records."""
_SEGMENT_WEIGHT: Final = 2
_STAND_BACK_S: Final = 0.5


class BlockCache:
    """The blocks of the most recently used segments."""

    def __init__(self) -> None:
        self._segments: OrderedDict[tuple[int, int, int], tuple[SegmentBlocks, int]] = OrderedDict()
        """Each segment's blocks and weight, by stream id, base offset and generation."""
        self._weight = 0

    def of(self, stream: Stream, name: FilterName) -> SegmentBlocks:
        """Return a segment's blocks, possibly none. Those added count at the next call."""
        key = stream.id, name.base_offset, name.generation
        known, before = self._segments.pop(key, (SegmentBlocks(), 0))
        weight = _SEGMENT_WEIGHT + len(known.blocks)
        self._weight += weight - before
        while self._weight > BLOCKS_MAX and self._segments:
            self._weight -= self._segments.popitem(last=False)[1][1]
        self._segments[key] = known, weight
        return known


class TimeContent(SegmentContent):
    """The files of one stream's time blocks."""

    def __init__(
        self, files: IndexFiles, machine: StateMachine, stream: Stream, cache: BlockCache
    ) -> None:
        super().__init__(files, machine, stream, "(time blocks)", (stream.id, TIMES))
        self.totals: dict[FilterName, Block] = {}
        """One block for each whole segment whose file was written or read by this process."""
        self._cache = cache
        self._known = SegmentBlocks()
        self._reads_from = 0.0

    def pause_reads(self, now: float) -> None:
        """Read nothing for a moment: a request is making blocks, perhaps the same."""
        self._reads_from = now + _STAND_BACK_S

    def plan(self, now: float) -> Plan:
        plan = super().plan(now)
        return None if isinstance(plan, ReadStep) and now < self._reads_from else plan

    def record_total(self, name: FilterName, blocks: Sequence[Block]) -> None:
        """Remember the total of a segment's complete blocks."""
        if blocks:
            self.totals[name] = merge_blocks(blocks)

    def _begin_segment(self, name: FilterName, count: int) -> None:
        self._known = self._cache.of(self.stream, name)

    def _step(self, name: FilterName) -> Plan:
        start = max(name.base_offset, self.stream.log_start_offset)
        if gap := self._known.first_gap(range(start, name.end_offset)):
            return ReadStep(gap.start, gap.stop)
        blocks = self._known.blocks.copy()
        self._cache.of(self.stream, name)
        self.record_total(name, blocks)
        return self._save(partial(self._files.save_blocks, self.ref, name, blocks))

    def _remove(self, names: frozenset[FilterName]) -> JobStep:
        for name in names:
            self.totals.pop(name, None)
        return super()._remove(names)

    def process_batches(self, batches: Sequence[Batch], read: ReadStep) -> object:
        return build_blocks([each for each in batches if each.base_offset < read.end])[0]

    def on_processed(self, result: object, read: ReadStep, now: float) -> None:
        assert isinstance(result, list)
        for block in result:
            self._known.add(block, range(read.offset, read.end))
