"""Reads a stream backwards, from an offset towards its start."""

from __future__ import annotations

import math
from collections.abc import Awaitable, Callable, Sequence
from typing import Final, TypeAlias

from cute_logger.storage.batches.batch import Batch

Read: TypeAlias = Callable[[int, int], Awaitable[Sequence[Batch]]]
"""Callback `(offset, bytes_max)` that reads at least one whole batch from that offset on."""

_SHARE: Final = 0.75
"""Fraction of the byte limit that a read aims for, so that it rarely stops before its end."""


class ReverseReader:
    """Reads batches in descending order, several at a time.

    A log can find a batch by offset, but not its predecessor. So each read starts below the
    previous one by as many records as should fit, estimated from the size of nearby records. If
    they do not fit, the next attempt starts closer.
    """

    def __init__(self, read: Read, at: int, record_bytes: float) -> None:
        """Begin below offset `at`; `record_bytes` estimates the size of a record."""
        self.at = at
        """The cursor: all records from this offset on have been read or skipped."""
        self._read = read
        self._record_bytes = record_bytes
        self._large_at = 0
        """Offset at which the last oversized read had to stop."""

    async def next(
        self, low: int, bytes_max: int, records_max: float = math.inf
    ) -> Sequence[Batch]:
        """Return about `bytes_max` bytes of batches directly below `at`, and lower `at` to them.

        An empty result means that there is no batch down to offset `low`. Raises what `read`
        raises.
        """
        while self.at > low:
            fitting = int(min(_SHARE * bytes_max / self._record_bytes, records_max))
            begin = max(low, self.at - max(1, fitting))
            if begin < self._large_at < self.at:
                begin = self._large_at
            batches, size = await self._read_from(begin, bytes_max)
            while batches[-1].next_offset < self.at:
                self._large_at = batches[-1].next_offset
                begin = max(self._large_at, self.at - max(1, (self.at - begin) // 4))
                batches, size = await self._read_from(begin, bytes_max)
            self._record_bytes = size / (batches[-1].next_offset - begin)
            below = [batch for batch in reversed(batches) if batch.base_offset < self.at]
            self.at = min(begin, below[-1].base_offset) if below else begin
            if below:
                return below
        return ()

    async def _read_from(self, begin: int, bytes_max: int) -> tuple[list[Batch], int]:
        """Read from `begin` to `at`, or up to `bytes_max`. One read may stop at a file's end."""
        batches: list[Batch] = []
        size, end = 0, begin
        while end < self.at and size < bytes_max:
            more = await self._read(end, bytes_max - size)
            batches += more
            size += sum(batch.size for batch in more)
            end = batches[-1].next_offset
        return batches, size
