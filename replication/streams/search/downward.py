"""Reading a stream downward: from an offset to those before it."""

from __future__ import annotations

import math
from collections.abc import Awaitable, Callable, Sequence
from typing import Final, TypeAlias

from cute_logger.storage.batches.batch import Batch

Read: TypeAlias = Callable[[int, int], Awaitable[Sequence[Batch]]]
"""Returns whole batches from the one that holds an offset: about so many bytes, one at least."""

_SHARE: Final = 0.75
"""Share of the allowed bytes that a read aims at, so that few reads end too early."""


class Descent:
    """Batches from an offset downward, some at a time, the newest first.

    A log finds a batch by its offset, not the one before it. So each read begins some records below
    what was read last: as many as fit, judged by the size of the records there. If they do not fit,
    the next try begins nearer.
    """

    def __init__(self, read: Read, at: int, record_bytes: float) -> None:
        """Begin below offset `at`; `record_bytes` estimates the size of a record."""
        self.at = at
        """Offset from which the records were read, or passed over."""
        self._read = read
        self._record_bytes = record_bytes
        self._large_at = 0
        """Offset at which the last oversized read had to stop."""

    async def next(
        self, low: int, bytes_max: int, records_max: float = math.inf
    ) -> Sequence[Batch]:
        """Return the batches directly below `at`, about `bytes_max` bytes, and lower `at` to them.

        Without any batch, there is none down to offset `low`. Raises what `read` raises.
        """
        while self.at > low:
            fitting = int(min(_SHARE * bytes_max / self._record_bytes, records_max))
            begin = max(low, self.at - max(1, fitting))
            if begin < self._large_at < self.at:
                begin = self._large_at
            batches, size = await self._up_from(begin, bytes_max)
            while batches[-1].next_offset < self.at:
                self._large_at = batches[-1].next_offset
                begin = max(self._large_at, self.at - max(1, (self.at - begin) // 4))
                batches, size = await self._up_from(begin, bytes_max)
            self._record_bytes = size / (batches[-1].next_offset - begin)
            below = [batch for batch in reversed(batches) if batch.base_offset < self.at]
            self.at = min(begin, below[-1].base_offset) if below else begin
            if below:
                return below
        return ()

    async def _up_from(self, begin: int, bytes_max: int) -> tuple[list[Batch], int]:
        """Read from `begin` to `at`, or until it is too much. One read may end with a file."""
        batches: list[Batch] = []
        size, end = 0, begin
        while end < self.at and size < bytes_max:
            more = await self._read(end, bytes_max - size)
            batches += more
            size += sum(batch.size for batch in more)
            end = batches[-1].next_offset
        return batches, size
