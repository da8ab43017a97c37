"""Positions in the global order, and the offsets that they correspond to in a stream."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Callable, Sequence
from typing import NamedTuple

from cute_logger.storage.batches.batch import Batch
from cute_logger.storage.batches.segment_reference import is_numbered_reference

from ...state.stream import Stream


class GlobalPosition(NamedTuple):
    """A position in the global order: just before the record that these fields identify.

    Batches from below feature level 6 all have the number 0, and so are ordered by stream id.
    """

    entry: int
    """Raft index of the entry."""
    number: int = 0
    """Number of the batch within its entry."""
    stream_id: int = 0
    offset: int = 0


class StreamOffset(NamedTuple):
    """A global position, translated to an offset in one stream."""

    offset: int
    """The stream's records below this offset are before the position; the others are after it."""
    index_below: int
    """No record below `offset` has a larger Raft index."""
    index_above: int
    """No record from `offset` on has a smaller Raft index."""


class OffsetBounds(NamedTuple):
    """The offset range `[low, high]` known to contain a global position, during a search.

    `index_below` and `index_above` bound the Raft indexes outside it, as in `StreamOffset`.
    """

    low: int
    high: int
    index_below: int
    index_above: int
    """No record from offset `high` on has a smaller Raft index."""

    @property
    def stream_offset(self) -> StreamOffset:
        assert self.low >= self.high
        return StreamOffset(self.low, self.index_below, self.index_above)


def offset_bounds(
    stream: Stream, position: GlobalPosition, newest: Sequence[Batch], applied: int
) -> OffsetBounds:
    """Return the offset range that contains `position`, without reading from disk.

    It uses only the segment table and the cached `newest` batches.

    `applied` is the Raft index that the stream's state reflects.
    """
    start, end, last = stream.log_start_offset, stream.next_offset, stream.segments.last_index
    if last < position.entry:
        return OffsetBounds(end, end, last, applied + 1)
    if position <= GlobalPosition(stream.first_index):
        return OffsetBounds(start, start, 0, stream.first_index)
    bracket = OffsetBounds(start, end, 0, last)

    def position_of(batch: Batch) -> tuple[int, int, int]:
        # Numbered references begin a stream, and only their staged batches have the positions.
        if is_numbered_reference(batch):
            return 0, 0, 0
        return batch.index, batch.number, stream.id

    at = bisect_left(newest, position[:3], key=position_of)
    for batch in newest[at - 1] if at else None, newest[at] if at < len(newest) else None:
        if batch is not None and not is_numbered_reference(batch):
            bracket = _narrow_by_batch(bracket, batch, stream.id, position)
    if bracket.low < bracket.high:
        for row in stream.segments:
            if row.last_index >= position.entry:
                break
            if row.end_offset > bracket.low:
                bracket = bracket._replace(low=row.end_offset, index_below=row.last_index)
    return bracket


def narrow_bounds(
    bracket: OffsetBounds,
    stream_id: int,
    position: GlobalPosition,
    batch_at: Callable[[int], Batch],
) -> OffsetBounds:
    """Narrow `bracket` to the single offset of `position`, reading batches with `batch_at`.

    This is an interpolation search, which takes three or four reads if the stream grew evenly.
    After two guesses in a row that fail to halve the bracket, it bisects.
    """
    misses = 0
    while (width := bracket.high - bracket.low) > 0:
        low, _, below, above = bracket
        if not below:
            guess = 0  # the first batch shows when the stream began
        elif misses >= 2:
            guess = width // 2
        else:
            guess = width * (position.entry - below) // max(1, above - below + 1)
        batch = batch_at(low + max(0, min(guess, width - 1)))
        bracket = _narrow_by_batch(bracket, batch, stream_id, position)
        misses = misses + 1 if 2 * (bracket.high - bracket.low) > width else 0
    return bracket


def _narrow_by_batch(
    bracket: OffsetBounds, batch: Batch, stream_id: int, position: GlobalPosition
) -> OffsetBounds:
    low, high, below, above = bracket
    start = batch.base_offset
    for end, index, number in batch.places():
        own = index, number, stream_id
        if own < position[:3]:
            split = end
        else:
            split = max(start, min(position.offset, end)) if own == position[:3] else start
        if split > max(start, low):
            low, below = split, index
        if split < min(end, high):
            high, above = split, index
        start = end
    return OffsetBounds(low, high, below, above)
