"""The global positions of some records of one stream."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from functools import partial
from typing import Final

from cute_logger.storage.batches.batch import Batch
from cute_logger.storage.errors import DamagedBatch, OffsetOutOfRange

from ...errors import OffsetTrimmed, unknown_stream
from ...state.stream import Stream
from ..search.parts import Reader
from ..search.places import Place
from ..search.record_loader import CHUNK, STEP_BYTES

_BATCH_BYTES_MIN: Final = STEP_BYTES // CHUNK
"""Cost of reading a small batch, so that a job on the streams thread reads a limited number."""


async def places_of(reader: Reader, stream: Stream, offsets: Iterable[int]) -> dict[int, Place]:
    """Return the place of each offset that is not trimmed.

    The offsets must be below the high watermark. Raises UnknownStream, Unreadable.
    """
    found: dict[int, Place] = {}
    left = sorted(offsets, reverse=True)
    while left:
        if left[-1] < stream.log_start_offset:
            left.pop()
        elif not _note(reader.cached(stream, left[-1], 1), left, found):
            read = partial(reader.read_file, stream)
            if not await reader.run_in_turn(partial(_note_from_files, read, left, found)):
                with suppress(OffsetTrimmed):  # it is in no file yet, damaged, or trimmed just now
                    if not _note(await reader.batches(stream, left[-1], 1), left, found):
                        raise unknown_stream(stream.name)
    return found


def _note(batches: Sequence[Batch], left: list[int], found: dict[int, Place]) -> bool:
    """Move the offsets that `batches` cover from the end of `left` to `found`; False if none."""
    count = len(left)
    for batch in batches:
        for end, index, number in batch.places():
            while left and left[-1] < end:
                found[left.pop()] = Place(index, number, batch.timestamp)
    return len(left) < count


def _note_from_files(
    read: Callable[[int], list[Batch]], left: list[int], found: dict[int, Place]
) -> bool:
    """Like `_note`, for the batches that one job on the streams thread may read."""
    count, room = len(left), STEP_BYTES
    with suppress(OffsetOutOfRange, DamagedBatch):
        while left and room > 0 and _note(batches := read(left[-1]), left, found):
            room -= max(batches[0].size, _BATCH_BYTES_MIN)
    return len(left) < count
