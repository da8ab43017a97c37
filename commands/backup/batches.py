"""Parsing a piece of a segment with bounded memory."""

from __future__ import annotations

from collections.abc import Iterator

from cute_logger.storage.batches.batch import Batch, parse_batch, parse_batches

WINDOW_BYTES = 128 << 10
"""Bytes that are parsed at a time: a small batch takes several times its size once it is parsed."""


def batches_in(data: bytes) -> Iterator[Batch]:
    """Yield the batches of `data`. Raises CorruptBatch at the first invalid or incomplete one."""
    position = 0
    while position < len(data):
        # This one may exceed a window, or be the invalid one at which the last window ended.
        first = parse_batch(data, position)
        yield first
        position += first.size
        if first.size < WINDOW_BYTES:
            batches, size = parse_batches(data[position : position + WINDOW_BYTES])
            yield from batches
            position += size
