"""The parts of an unfiltered merge: stored batches, cut where their global position changes."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable, Iterator
from typing import TypeAlias

import msgspec

from cute_logger.storage.batches.batch import Batch, size_of

from ...state.batch_cache import from_offset
from ...state.stream import Stream
from .merge import Span, Stretch

Read: TypeAlias = Callable[[Stream, int, int], Awaitable[list[Batch]]]
"""Reads about the given number of bytes of a stream from an offset; at least one batch."""


class Part(Span, frozen=True, gc=False):
    """The records `[start, end)` of a batch that share one global position."""

    batch: Batch


class _Batches:
    """A `Stretch` of stored batches."""

    __slots__ = ("_batches", "_is_down", "_stream", "size_bytes")

    def __init__(self, stream: Stream, batches: list[Batch], *, is_down: bool) -> None:
        self.size_bytes = size_of(batches)
        self._stream = stream
        self._batches = batches
        self._is_down = is_down

    def parts_from(self, offset: int) -> Iterator[Part]:
        stream, batches = self._stream, self._batches
        if not batches[0].base_offset <= offset - self._is_down < batches[-1].next_offset:
            return iter(())
        if self._is_down:
            return _parts_descending(stream, batches, offset, stream.log_start_offset)
        return _parts_ascending(stream, from_offset(batches, offset), offset)


async def fetch_above(read: Read, stream: Stream, start: int, size: int) -> Stretch[Part]:
    """Return about `size` bytes of the batches from offset `start` on."""
    return _Batches(stream, await read(stream, start, size), is_down=False)


async def fetch_below(read: Read, stream: Stream, end: int, size: int) -> Stretch[Part]:
    """Return about `size` bytes of the batches just below offset `end`."""
    offsets = stream.next_offset - stream.log_start_offset
    count = size * offsets // max(1, stream.size_bytes)
    while True:
        start = min(max(end - count, stream.log_start_offset), end - 1)
        batches = await read(stream, start, 2 * size)
        if batches[-1].next_offset >= end:
            below = [batch for batch in batches if batch.base_offset < end]
            return _Batches(stream, below, is_down=True)
        count = min(count // 2, end - batches[-1].next_offset)


def _parts_ascending(stream: Stream, batches: Iterable[Batch], start: int) -> Iterator[Part]:
    for batch in batches:
        for end, index, number in batch.places():
            if end > start:
                yield Part(stream, start, end, index, number, batch)
                start = end


def _parts_descending(
    stream: Stream, batches: list[Batch], end: int, lowest: int
) -> Iterator[Part]:
    for batch in reversed(batches):
        if batch.base_offset >= end:
            continue
        for part in reversed([*_parts_ascending(stream, [batch], max(batch.base_offset, lowest))]):
            if part.start < end:
                yield part if part.end <= end else msgspec.structs.replace(part, end=end)
