"""The size of requests and pages that the client chooses, adapted to a slow link."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import asynccontextmanager, contextmanager
from time import monotonic
from typing import Final

from ...errors import ClusterUnreachable, CuteError

BYTES_MIN: Final = 16 * 1024
AIMED_SHARE: Final = 1 / 3
"""Part of the timeout that a transfer should take."""
WINDOW_BYTES: Final = 256 * 1024
"""Initial limit of the bytes in flight in a `TransferWindow`."""
WINDOW_BYTES_MAX: Final = 64 * 1024 * 1024
WINDOW_S: Final = 9.0
"""Duration of a transfer at which that limit shrinks."""


def is_slow_link(error: BaseException) -> bool:
    """Return whether a call timed out while its request or response was on its way."""
    return isinstance(error, CuteError) and "arrived_bytes" in error.facts


class TransferSize:
    """A size that shrinks when a transfer exceeds `timeout_s`, and doubles after a quick one."""

    def __init__(self, bytes_max: int, timeout_s: float) -> None:
        self.bytes = bytes_max
        self._bytes_max = bytes_max
        self._timeout_s = timeout_s

    @contextmanager
    def measuring(self) -> Iterator[None]:
        """Adapt the size to the transfer in the block."""
        began, size = monotonic(), self.bytes
        try:
            yield
        except CuteError as error:
            if is_slow_link(error):
                arrived, total = error.facts["arrived_bytes"], error.facts["total_bytes"]
                if isinstance(arrived, int) and isinstance(total, int):
                    size = size * arrived // max(size, total)
                self._shrink(size)
            raise
        share = (monotonic() - began) / self._timeout_s
        if share > 1:
            self._shrink(size / share)
        elif 2 * share < AIMED_SHARE:
            self.bytes = max(self.bytes, min(2 * size, self._bytes_max))

    def _shrink(self, bytes_per_timeout: float) -> None:
        self.bytes = min(self.bytes, max(BYTES_MIN, int(bytes_per_timeout * AIMED_SHARE)))

    async def fetch[T](self, read: Callable[[int], Awaitable[T]]) -> T:
        """Return `read(size)`; after a timeout on a slow link, try a smaller size.

        Raises ClusterUnreachable if the response gets no smaller, since batches are not split.
        """
        failed_bytes = None
        while True:
            size = self.bytes
            try:
                with self.measuring():
                    return await read(size)
            except ClusterUnreachable as error:
                total = error.facts.get("total_bytes")
                if self.bytes == size or (total and total == failed_bytes):
                    raise
                failed_bytes = total


class TransferWindow:
    """A limit of the bytes that concurrent requests ask for; used on one event loop.

    Dozens of connections that share a slow link lose so many packets that some of them stall.
    """

    def __init__(self) -> None:
        self._size = TransferSize(WINDOW_BYTES_MAX, WINDOW_S)
        self._size.bytes = WINDOW_BYTES
        self._bytes_in_flight = 0
        self._queue = asyncio.Lock()
        self._released = asyncio.Event()

    @asynccontextmanager
    async def hold(self, size: int) -> AsyncIterator[None]:
        """Wait until `size` more bytes may be in flight, or no others are."""
        async with self._queue:
            while self._bytes_in_flight and self._bytes_in_flight + size > self._size.bytes:
                self._released.clear()
                await self._released.wait()
            self._bytes_in_flight += size
        try:
            if 2 * self._bytes_in_flight > self._size.bytes:
                with self._size.measuring():
                    yield
            else:  # a window that is hardly used proves nothing
                yield
        finally:
            self._bytes_in_flight -= size
            self._released.set()
