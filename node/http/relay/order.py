"""The order of a producer's appends, if a follower forwards some by HTTP and relays others.

The relay is faster, and the leader refuses a batch that overtakes its producer's previous one. So a
relayed append waits for the responses to the earlier ones that went by HTTP, and all later appends
wait behind it. Appends that all go by HTTP do not wait for each other.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from typing import TypeAlias

Key: TypeAlias = tuple[str, int]
"""A stream's name and a producer's id."""


@dataclass(slots=True)
class _Producer:
    requests: int = 0
    queue: asyncio.Lock = field(default_factory=asyncio.Lock)
    forwarded: set[asyncio.Future[None]] = field(default_factory=set)
    """A future for the end of each HTTP request in flight."""


class ProducerOrder:
    """The producers whose appends are being forwarded by HTTP, or wait for such ones."""

    def __init__(self) -> None:
        self._producers: dict[Key, _Producer] = {}

    async def wait_to_relay(self, key: Key) -> None:
        if key in self._producers:
            async with self._enter(key) as producer, producer.queue:
                if producer.forwarded:
                    await asyncio.wait(producer.forwarded)

    @asynccontextmanager
    async def forwarding(self, key: Key) -> AsyncIterator[None]:
        """Wait until the earlier appends are sent; hold later relayed ones back for the block."""
        ended = asyncio.get_running_loop().create_future()
        async with self._enter(key) as producer:
            async with producer.queue:
                producer.forwarded.add(ended)
            try:
                yield
            finally:
                producer.forwarded.remove(ended)
                ended.set_result(None)

    @asynccontextmanager
    async def _enter(self, key: Key) -> AsyncIterator[_Producer]:
        producer = self._producers.setdefault(key, _Producer())
        producer.requests += 1
        try:
            yield producer
        finally:
            producer.requests -= 1
            if not producer.requests:
                del self._producers[key]
