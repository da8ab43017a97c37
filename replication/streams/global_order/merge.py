"""Merges streams by the global positions of their batches, in ascending or descending order."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping
from heapq import heappop, heappush, heapreplace
from typing import Final, NamedTuple, TypeAlias

import msgspec

from cute_logger.common.units import KiB, MiB
from cute_logger.storage.batches.batch import Batch

from ...runtime.steps import next_step
from ...state.batch_cache import from_offset
from ...state.stream import Stream
from .positions import StreamOffset

HELD_BYTES_MAX: Final = 12 * MiB
"""Maximum bytes of buffered batches; beyond that they are dropped, and read again later."""
PIECE_BYTES_MAX: Final = 256 * KiB
STEP_STREAMS: Final = 500
"""Number of streams that a read visits between two pauses."""

Read: TypeAlias = Callable[[Stream, int, int], Awaitable[list[Batch]]]
"""Reads about the given number of bytes of a stream from an offset; at least one batch."""
Skip: TypeAlias = Callable[[Stream, int, int], Awaitable[int]]
"""Returns how far a read of the offsets `[start, end)` may jump, in the merge's direction."""
_Key: TypeAlias = tuple[int, int, int]
_FIRST: Final = -(2**63)
"""Placeholder batch number for an unread batch; it sorts first within its Raft entry."""


class Part(msgspec.Struct, frozen=True, gc=False):
    """The records `[start, end)` of a batch that share one global position."""

    stream: Stream
    batch: Batch
    start: int
    end: int
    index: int
    number: int


class _Source:
    """One stream's state in a merge."""

    __slots__ = (
        "batches",
        "head",
        "held_bytes",
        "mark",
        "offset",
        "parts",
        "piece_bytes",
        "stream",
    )

    def __init__(self, stream: Stream, offset: int, piece_bytes: int) -> None:
        self.stream = stream
        self.offset = offset
        """Offset up to which records were returned; in a descending merge, down to which."""
        self.mark = 0, offset
        """The last Raft entry whose records were returned, and the stream's offset before it."""
        self.piece_bytes = piece_bytes
        self.batches: list[Batch] = []
        self.head: Part | None = None
        self.parts: Iterator[Part] = iter(())
        self.held_bytes = 0


class Remainder(NamedTuple):
    """The streams of a merge at the end of a page. Readers share it, so it is never changed."""

    unreached: list[tuple[_Key, Stream]]
    """Heap of the streams that the merge has not read."""
    spots: dict[int, StreamOffset]
    """Offsets of those streams, by stream id."""
    reached: list[Stream]
    """The streams that were read, which the next merge must add again."""


class Merge:
    """A lazy merge of streams in global order: a stream is read only when it may be next.

    Entries applied after the merge began are excluded. Records that are removed before the merge
    reaches their stream are skipped, like those that were removed before it began.
    """

    def __init__(
        self,
        last_index: int,
        read: Read,
        is_deleted: Callable[[Stream], bool],
        cached: Mapping[int, list[Batch]],
        *,
        piece_bytes: int,
        is_down: bool,
    ) -> None:
        """Create an empty merge up to Raft index `last_index`; `add` streams, then `begin`.

        `piece_bytes` is the size of the first read of each stream.

        `cached` has the batches that the previous page read ahead, by stream id.
        """
        self.held_bytes = 0
        """Size of the buffered batches."""
        self.swaps = 0
        """`BatchCache.swaps` from before the first read; `GlobalOrder` sets it."""
        self.skip: Skip | None = None
        """Consulted before each read, if the caller sets it."""
        self.on_read: Callable[[], None] | None = None
        """Called after each read, if the caller sets it: `take` may read many streams."""
        self.has_skipped = False
        """True once records were skipped; the offsets are then true for no other reader."""
        self.last_index = last_index
        self.selection_id = 0
        """`Selection.id` of the streams; `GlobalOrder` sets it."""
        self._read = read
        self.is_deleted = is_deleted
        self._cached = cached
        self._sign = -1 if is_down else 1
        self._last = self._sign * last_index
        self._piece_bytes = piece_bytes
        self._sources: dict[int, _Source] = {}
        """The streams that the merge has reached, by id; a page reaches few of many."""
        self._heap: list[tuple[_Key, Stream]] = []
        """The reached streams that have more records, and the first of `_unreached`."""
        self._unreached: list[tuple[_Key, Stream]] = []
        self._unreached_spots: dict[int, StreamOffset] = {}
        self._ended_spots: dict[int, StreamOffset] = {}
        """Offsets of the streams that had no further record when they were added."""

    def resume(self, remainder: Remainder) -> None:
        """Take over the streams that the previous page did not reach; call it before `add`."""
        self._unreached = remainder.unreached.copy()
        self._unreached_spots = remainder.spots.copy()

    def add(self, spots: Iterable[tuple[Stream, StreamOffset]]) -> None:
        """Add streams, each to be read from its offset."""
        is_down = self._sign < 0
        for stream, spot in spots:
            offset, below, above = spot
            offset = max(offset, stream.log_start_offset)
            has_more = offset > stream.log_start_offset if is_down else offset < stream.next_offset
            if not has_more:
                self._ended_spots[stream.id] = spot
            elif stream.id not in self._cached or not self._restore_cached(stream, offset):
                self._unreached_spots[stream.id] = spot
                key = -below if is_down else above, _FIRST, stream.id
                heappush(self._unreached, (key, stream))

    def begin(self) -> None:
        """End the adding of streams."""
        self._push_next_unreached()

    def remainder(self) -> Remainder | None:
        """Return the state for `resume` once the page has ended; None if there are few streams."""
        if len(self._unreached) < STEP_STREAMS:
            return None
        reached = [source.stream for source in self._sources.values()]
        return Remainder(self._unreached, self._unreached_spots, reached)

    def _push_next_unreached(self) -> None:
        if self._unreached:
            heappush(self._heap, self._unreached[0])

    def _reach_next(self) -> _Source:
        """Open the first unreached stream, which is also the first in the heap."""
        _, stream = heappop(self._unreached)
        self._push_next_unreached()
        offset = max(self._unreached_spots.pop(stream.id).offset, stream.log_start_offset)
        if self.is_deleted(stream):
            offset = stream.next_offset if self._sign > 0 else stream.log_start_offset
        source = self._sources[stream.id] = _Source(stream, offset, self._piece_bytes)
        return source

    def _restore_cached(self, stream: Stream, offset: int) -> bool:
        """Open a stream with the batches that the previous page read ahead, if they fit."""
        batches = self._cached[stream.id]
        if not batches[0].base_offset <= offset < batches[-1].next_offset:
            return False
        source = _Source(stream, offset, self._piece_bytes)
        self._buffer_batches(source, batches)
        if (head := source.head) is None:
            self._release(source)
            return False
        self._sources[stream.id] = source
        heappush(self._heap, ((head.index, head.number, stream.id), stream))
        return True

    @property
    def next_index(self) -> int | None:
        """A bound on the Raft index of the next part, lower if ascending; None at the end."""
        is_over = not self._heap or self._heap[0][0][0] > self._last
        return None if is_over else self._sign * self._heap[0][0][0]

    async def take(self) -> Part | None:
        """Return the next part, or None at the end. Exceptions from `read` propagate."""
        heap = self._heap
        while heap and heap[0][0][0] <= self._last:
            stream = heap[0][1]
            source = self._sources.get(stream.id)
            if source is None:
                if (len(self._sources) + 1) % STEP_STREAMS == 0:
                    await next_step()
                source = self._reach_next()
                if not self._has_more(source):
                    heappop(heap)
                    continue
            part = source.head
            if part is None:
                await self._fill_buffer(source)
            else:
                if part.index != source.mark[0]:
                    source.mark = part.index, source.offset
                source.offset = part.end if self._sign > 0 else part.start
                source.head = next(source.parts, None)
            self._restore_heap(source)
            if part is not None:
                return part
        return None

    def stream_offsets(self, index: int) -> dict[int, StreamOffset]:
        """Return each stream's offset after Raft entry `index`, as a `StreamOffset` by stream id.

        In a descending merge, return the offset before that entry.

        All parts of that entry must have been taken, and parts of at most one later entry.
        """
        sign, sources = self._sign, self._sources
        found = self._unreached_spots | self._ended_spots
        coming = {stream.id: sign * key[0] for key, stream in self._heap if stream.id in sources}
        for source in sources.values():
            offset, ahead = source.offset, coming.get(source.stream.id, index + sign)
            if source.mark[0] and sign * source.mark[0] > sign * index:
                ahead, offset = source.mark
            spot = (
                StreamOffset(offset, index, ahead)
                if sign > 0
                else StreamOffset(offset, ahead, index)
            )
            found[source.stream.id] = spot
        return found

    def read_ahead_batches(self) -> dict[int, list[Batch]]:
        """Return the batches that were read ahead and are not fully consumed, by stream id."""
        return {each.stream.id: each.batches for each in self._sources.values() if each.batches}

    def _has_more(self, source: _Source) -> bool:
        if self._sign > 0:
            return source.offset < source.stream.next_offset
        return source.offset > source.stream.log_start_offset

    def _restore_heap(self, source: _Source) -> None:
        """Restore the heap order after its first stream has advanced; drop an exhausted one."""
        heap, head, sign = self._heap, source.head, self._sign
        if head is None:
            self._release(source)
            if not self._has_more(source):
                heappop(heap)
            return
        key, reached = (sign * head.index, sign * head.number, sign * head.stream.id), heap[0][0]
        if key[:2] < reached[:2]:
            # Compaction has emptied these offsets since the spot was found. They now belong to the
            # record above them, which a descending merge has passed: return them at once.
            index, number, _ = key = reached
            source.head = msgspec.structs.replace(head, index=sign * index, number=sign * number)
        heapreplace(heap, (key, source.stream))
        if self.held_bytes > HELD_BYTES_MAX and heap[0][1] is not source.stream:
            self._release(source)

    def _release(self, source: _Source) -> None:
        self.held_bytes -= source.held_bytes
        source.batches, source.head, source.parts, source.held_bytes = [], None, iter(()), 0

    async def _fill_buffer(self, source: _Source) -> None:
        if self.skip is not None:
            stream, at = source.stream, source.offset
            ends = (at, stream.next_offset) if self._sign > 0 else (stream.log_start_offset, at)
            source.offset = await self.skip(stream, *ends)
            if source.offset != at:
                self.has_skipped = True
                if not self._has_more(source):
                    return
        read = self._read if self._sign > 0 else self._read_below
        self._buffer_batches(source, await read(source.stream, source.offset, source.piece_bytes))
        source.piece_bytes = min(2 * source.piece_bytes, PIECE_BYTES_MAX)
        if self.on_read is not None:
            self.on_read()

    def _buffer_batches(self, source: _Source, batches: list[Batch]) -> None:
        stream, offset = source.stream, source.offset
        if self._sign > 0:
            source.parts = _parts_ascending(stream, from_offset(batches, offset), offset)
        else:
            source.parts = _parts_descending(stream, batches, offset, stream.log_start_offset)
        source.batches, source.head = batches, next(source.parts, None)
        source.held_bytes = sum([batch.size for batch in batches])
        self.held_bytes += source.held_bytes

    async def _read_below(self, stream: Stream, end: int, size: int) -> list[Batch]:
        """Return about `size` bytes of the batches just below offset `end`."""
        offsets = stream.next_offset - stream.log_start_offset
        count = size * offsets // max(1, stream.size_bytes)
        while True:
            start = min(max(end - count, stream.log_start_offset), end - 1)
            batches = await self._read(stream, start, 2 * size)
            if batches[-1].next_offset >= end:
                return [batch for batch in batches if batch.base_offset < end]
            count = min(count // 2, end - batches[-1].next_offset)


def _parts_ascending(stream: Stream, batches: Iterable[Batch], start: int) -> Iterator[Part]:
    for batch in batches:
        for end, index, number in batch.places():
            if end > start:
                yield Part(stream, batch, start, end, index, number)
                start = end


def _parts_descending(
    stream: Stream, batches: list[Batch], end: int, lowest: int
) -> Iterator[Part]:
    for batch in reversed(batches):
        for part in reversed([*_parts_ascending(stream, [batch], max(batch.base_offset, lowest))]):
            if part.start < end:
                yield part if part.end <= end else msgspec.structs.replace(part, end=end)
