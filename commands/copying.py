"""The rules by which imports and restores write to several partitions.

Each partition has a buffer, so that its batches are large. A key's records are in at most one of
these buffers. So the buffers can be sent in any order, or together, and each key keeps its order.
"""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Awaitable, Callable, Iterable
from typing import Final

from cute_logger.client.aio.concurrency import run_together
from cute_logger.client.transport.calls.transfer_size import TransferWindow

HELD_BYTES_MAX: Final = 16 << 20
"""Total size of the buffers at which all of them are sent."""
IN_FLIGHT_MAX: Final = 16
"""Maximum number of partitions that are appended to at the same time."""


class BufferedKeys[P]:
    """The partition whose buffer has each key."""

    def __init__(self) -> None:
        self._holders: dict[bytes, P] = {}
        self._keys = defaultdict[P, list[bytes]](list)
        """The keys in each partition's buffer."""

    def other_holder(self, key: bytes | None, partition: P) -> P | None:
        """Return the partition whose buffer must be sent before `partition` may take `key`."""
        holder = None if key is None else self._holders.get(key)
        return None if holder == partition else holder

    def add(self, key: bytes | None, partition: P) -> None:
        if key is not None and key not in self._holders:
            self._holders[key] = partition
            self._keys[partition].append(key)

    def release(self, partition: P) -> None:
        """Forget the keys of a buffer that is sent."""
        for key in self._keys.pop(partition, ()):
            del self._holders[key]


class ConcurrentAppends:
    """A sender of several partitions' buffers at a time; of fewer on a slow link."""

    def __init__(self) -> None:
        self._slots = asyncio.Semaphore(IN_FLIGHT_MAX)
        self._window = TransferWindow()

    async def send(self, appends: Iterable[tuple[int, Callable[[], Awaitable[None]]]]) -> None:
        """Run the appends, each given with its size in bytes. A failure cancels the others."""
        await run_together(self._send_one(*append) for append in appends)

    async def _send_one(self, size: int, append: Callable[[], Awaitable[None]]) -> None:
        async with self._slots, self._window.hold(size):
            await append()
