"""Merges streams by the global positions of their batches, in ascending or descending order."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Hashable, Iterable, Iterator, Mapping
from heapq import heappop, heappush, heapreplace
from typing import Final, NamedTuple, Protocol, TypeAlias

import msgspec

from cute_logger.common.units import KiB, MiB

from ...runtime.steps import next_step
from ...state.stream import Stream
from .positions import StreamOffset

HELD_BYTES_MAX: Final = 12 * MiB
"""Maximum bytes of buffered stretches; beyond that they are dropped, and read again later."""
PIECE_BYTES_MAX: Final = 256 * KiB
STEP_STREAMS: Final = 500
"""Number of streams that a read visits between two pauses."""
RESUMED_STREAMS: Final = 16
"""Number of unreached streams from which the next page takes them over, instead of adding each."""

Skip: TypeAlias = Callable[[Stream, int, int], Awaitable[int]]
"""Returns how far a read of the offsets `[start, end)` may jump, in the merge's direction."""
_Key: TypeAlias = tuple[int, int, int]
_FIRST: Final = -(2**63)
"""Placeholder batch number for an unread batch; it sorts first within its Raft entry."""


class Span(msgspec.Struct, frozen=True, gc=False):
    """The offsets `[start, end)` of a stream, which a merge returns at one global position."""

    stream: Stream
    start: int
    end: int
    index: int
    number: int


class Stretch[P: Span](Protocol):
    """The result of one read of a stream: consecutive parts. It is never changed."""

    @property
    def size_bytes(self) -> int: ...

    def parts_from(self, offset: int) -> Iterator[P]:
        """Yield the parts from `offset` on, in the merge's direction; none if it lies outside."""


type Fetch[P: Span] = Callable[[Stream, int, int], Awaitable[Stretch[P]]]
"""Reads about the given number of bytes of a stream from an offset; at least one part."""


class _Source[P: Span]:
    """One stream's state in a merge."""

    __slots__ = ("head", "mark", "offset", "parts", "piece_bytes", "stream", "stretch")

    def __init__(self, stream: Stream, offset: int, piece_bytes: int) -> None:
        self.stream = stream
        self.offset = offset
        """Offset up to which records were returned; in a descending merge, down to which."""
        self.mark = 0, offset
        """The last Raft entry whose records were returned, and the stream's offset before it."""
        self.piece_bytes = piece_bytes
        self.stretch: Stretch[P] | None = None
        self.head: P | None = None
        self.parts: Iterator[P] = iter(())


class Remainder(NamedTuple):
    """The streams of a merge at the end of a page. Readers share it, so it is never changed."""

    unreached: list[tuple[_Key, Stream]]
    """Heap of the streams that the merge has not read."""
    spots: dict[int, StreamOffset]
    """Offsets of those streams, by stream id."""
    reached: list[Stream]
    """The streams that were read, which the next merge must add again."""


class Merge[P: Span]:
    """A lazy merge of streams in global order: a stream is read only when it may be next.

    Entries applied after the merge began are excluded. Records that are removed before the merge
    reaches their stream are skipped, like those that were removed before it began.
    """

    def __init__(
        self,
        last_index: int,
        fetch: Fetch[P],
        is_deleted: Callable[[Stream], bool],
        cached: Mapping[int, Stretch[P]],
        *,
        piece_bytes: int,
        is_down: bool,
    ) -> None:
        """Create an empty merge up to Raft index `last_index`; `add` streams, then `begin`.

        `piece_bytes` is the size of the first read of each stream.

        `cached` has the stretches that the previous page read ahead, by stream id.
        """
        self.held_bytes = 0
        """Size of the buffered stretches."""
        self.swaps = 0
        """`BatchCache.swaps` from before the first read; `GlobalOrder` sets it."""
        self.skip: Skip | None = None
        """Consulted before each read, if the caller sets it."""
        self.skipped: set[int] = set()
        """Ids of the streams in which `skip` has jumped; their offsets suit no other reader."""
        self.last_index = last_index
        self.selection_id = 0
        """`Selection.id` of the streams; `GlobalOrder` sets it."""
        self.scope: Hashable = None
        """The key of the merges that have the same parts; `GlobalOrder` sets it."""
        self._fetch = fetch
        self.is_deleted = is_deleted
        self._cached = dict(cached)
        self._sign = -1 if is_down else 1
        self._last = self._sign * last_index
        self._piece_bytes = piece_bytes
        self._sources: dict[int, _Source[P]] = {}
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
            else:
                self._unreached_spots[stream.id] = spot
                key = -below if is_down else above, _FIRST, stream.id
                heappush(self._unreached, (key, stream))

    def begin(self) -> None:
        """End the adding of streams."""
        for stream_id in self._cached.keys() - self._unreached_spots.keys():
            del self._cached[stream_id]
        self.held_bytes = sum([each.size_bytes for each in self._cached.values()])
        self._push_next_unreached()

    def remainder(self) -> Remainder | None:
        """Return the state for `resume` once the page has ended; None if there are few streams."""
        if len(self._unreached) < RESUMED_STREAMS or self.skipped:
            return None
        reached = [source.stream for source in self._sources.values()]
        return Remainder(self._unreached, self._unreached_spots, reached)

    def _push_next_unreached(self) -> None:
        if self._unreached:
            heappush(self._heap, self._unreached[0])

    def _reach_next(self) -> _Source[P]:
        """Open the first unreached stream, which is also the first in the heap."""
        _, stream = heappop(self._unreached)
        self._push_next_unreached()
        offset = max(self._unreached_spots.pop(stream.id).offset, stream.log_start_offset)
        if self.is_deleted(stream):
            offset = stream.next_offset if self._sign > 0 else stream.log_start_offset
        source: _Source[P] = _Source(stream, offset, self._piece_bytes)
        self._sources[stream.id] = source
        return source

    @property
    def next_index(self) -> int | None:
        """A bound on the Raft index of the next part, lower if ascending; None at the end."""
        is_over = not self._heap or self._heap[0][0][0] > self._last
        return None if is_over else self._sign * self._heap[0][0][0]

    @property
    def has_part(self) -> bool:
        """True if the next `pop` returns a part. There must be a `next_index`."""
        source = self._sources.get(self._heap[0][1].id)
        return source is not None and source.head is not None

    async def take(self) -> P | None:
        """Return the next part, or None at the end. Exceptions from `fetch` propagate."""
        while self.next_index is not None:
            if (part := self.pop()) is not None:
                return part
            await self.read()
        return None

    def pop(self) -> P | None:
        """Return the next part; None if it takes a `read`. There must be a `next_index`."""
        source = self._sources.get(self._heap[0][1].id)
        if source is None or (part := source.head) is None:
            return None
        if part.index != source.mark[0]:
            source.mark = part.index, source.offset
        source.offset = part.end if self._sign > 0 else part.start
        source.head = next(source.parts, None)
        self._restore_heap(source)
        return part

    async def read(self) -> None:
        """Read the stream that may be next, after `pop` has returned None."""
        source = self._sources.get(self._heap[0][1].id)
        if source is None:
            if (len(self._sources) + 1) % STEP_STREAMS == 0:
                await next_step()
            source = self._reach_next()
        await self._fill_buffer(source)
        self._restore_heap(source)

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
            if source.stream.id not in self.skipped:
                found[source.stream.id] = spot
        return found

    def read_ahead(self) -> dict[int, Stretch[P]]:
        """Return the stretches that are not fully consumed, by stream id."""
        sources = self._sources.items()
        return self._cached | {key: each.stretch for key, each in sources if each.stretch}

    def _has_more(self, source: _Source[P]) -> bool:
        if self._sign > 0:
            return source.offset < source.stream.next_offset
        return source.offset > source.stream.log_start_offset

    def _restore_heap(self, source: _Source[P]) -> None:
        """Restore the heap order after its first stream has advanced; drop an exhausted one."""
        heap, head, sign = self._heap, source.head, self._sign
        if head is None:
            self._release(source)
            if not self._has_more(source):
                heappop(heap)
            return
        key, reached = (sign * head.index, sign * head.number, sign * head.stream.id), heap[0][0]
        if key < reached and key[:2] != reached[:2]:
            # Compaction has emptied these offsets since the spot was found. They now belong to the
            # record above them, which a descending merge has passed: return them at once.
            index, number, _ = key = reached
            source.head = msgspec.structs.replace(head, index=sign * index, number=sign * number)
        heapreplace(heap, (key, source.stream))
        if self.held_bytes > HELD_BYTES_MAX and heap[0][1] is not source.stream:
            self._release(source)

    def _release(self, source: _Source[P]) -> None:
        if source.stretch is not None:
            self.held_bytes -= source.stretch.size_bytes
        source.stretch, source.head, source.parts = None, None, iter(())

    async def _fill_buffer(self, source: _Source[P]) -> None:
        stream, at = source.stream, source.offset
        if (cached := self._cached.pop(stream.id, None)) is not None:
            self.held_bytes -= cached.size_bytes
        if self.skip is not None and self._has_more(source):
            ends = (at, stream.next_offset) if self._sign > 0 else (stream.log_start_offset, at)
            source.offset = await self.skip(stream, *ends)
            if source.offset != at:
                self.skipped.add(stream.id)
        if cached is not None and self._has_more(source):
            self._buffer(source, cached)
        elif self._has_more(source):
            self._buffer(source, await self._fetch(stream, source.offset, source.piece_bytes))
            source.piece_bytes = min(2 * source.piece_bytes, PIECE_BYTES_MAX)

    def _buffer(self, source: _Source[P], stretch: Stretch[P]) -> None:
        source.stretch, source.parts = stretch, stretch.parts_from(source.offset)
        source.head = next(source.parts, None)
        self.held_bytes += stretch.size_bytes
