"""Merges streams by the global positions of their batches, in ascending or descending order."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping, Sequence
from heapq import heapify, heappop, heapreplace
from typing import Final, TypeAlias

import msgspec

from cute_logger.common.units import KiB, MiB
from cute_logger.storage.batches.batch import Batch

from ...state.batch_cache import from_offset
from ...state.stream import Stream
from .positions import StreamOffset

HELD_BYTES_MAX: Final = 12 * MiB
"""Maximum bytes of buffered batches; beyond that they are dropped, and read again later."""
PIECE_BYTES_MAX: Final = 256 * KiB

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


class Merge:
    """A lazy merge of streams in global order: a stream is read only when it may be next.

    Entries applied after the merge began are excluded.
    """

    def __init__(
        self,
        spots: Sequence[tuple[Stream, StreamOffset]],
        last_index: int,
        read: Read,
        cached: Mapping[int, list[Batch]],
        *,
        piece_bytes: int,
        is_down: bool,
    ) -> None:
        """Merge from each stream's offset in `spots` up to Raft index `last_index`.

        `piece_bytes` is the size of the first read of each stream.

        `cached` has the batches that the previous page read ahead, by stream id.
        """
        self.held_bytes = 0
        """Size of the buffered batches."""
        self.swaps = 0
        """`BatchCache.swaps` from before the first read; `GlobalOrder` sets it."""
        self.skip: Skip | None = None
        """Consulted before each read, if the caller sets it."""
        self.has_skipped = False
        """True once records were skipped; `spots` is then true for no other reader."""
        self._read = read
        self._sign = -1 if is_down else 1
        self._last = self._sign * last_index
        self._piece_bytes = piece_bytes
        self._spots = {stream.id: spot for stream, spot in spots}
        self._sources: dict[int, _Source] = {}
        """The streams that the merge has reached, by id; a page reaches few of many."""
        self._heap: list[tuple[_Key, Stream]] = [
            ((-below if is_down else above, _FIRST, stream.id), stream)
            for stream, (offset, below, above) in spots
            if (offset > stream.log_start_offset if is_down else offset < stream.next_offset)
        ]
        if cached:
            self._restore_cached(cached)
        heapify(self._heap)

    def _open(self, stream: Stream) -> _Source:
        source = _Source(stream, self._spots[stream.id].offset, self._piece_bytes)
        self._sources[stream.id] = source
        return source

    def _restore_cached(self, cached: Mapping[int, list[Batch]]) -> None:
        """Give the streams the batches that the previous page read ahead, and their true keys."""
        for at, (_, stream) in enumerate(self._heap):
            if batches := cached.get(stream.id):
                source = self._open(stream)
                if batches[0].base_offset <= source.offset < batches[-1].next_offset:
                    self._buffer_batches(source, batches)
                if (head := source.head) is not None:
                    self._heap[at] = (head.index, head.number, stream.id), stream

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
            source = self._sources.get(stream.id) or self._open(stream)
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
        sign, found, sources = self._sign, self._spots.copy(), self._sources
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
