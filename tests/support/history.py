"""A load that records its responses, to check them against the records that nodes serve."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
from collections.abc import AsyncIterator
from dataclasses import dataclass, field

from cute_logger.client import AsyncClient, OutcomeUnknown, Receipt, Refused
from cute_logger.testing.cluster import ProcessCluster
from support.waiting import DEADLINE_S


@dataclass
class History:
    """Continuously appends unique values through all nodes, and records every response."""

    urls: list[str]
    stream: str
    acknowledged: dict[bytes, Receipt] = field(default_factory=dict)
    refused: set[bytes] = field(default_factory=set)
    unknown: set[bytes] = field(default_factory=set)
    given_up: int = 0
    """Number of appends whose outcome their client did not learn."""
    _numbers: itertools.count[int] = field(default_factory=itertools.count)

    async def run(self, writers: int, timeout_s: float) -> None:
        """Append until cancelled; each writer has one append in flight."""
        async with AsyncClient(self.urls) as client:
            await asyncio.gather(*(self._write(client, timeout_s) for _ in range(writers)))

    async def _write(self, client: AsyncClient, timeout_s: float) -> None:
        while True:
            value = b"value %d" % next(self._numbers)
            self.unknown.add(value)
            try:
                receipt = await client.produce(self.stream, value, timeout=timeout_s)
            except Refused:
                self.refused.add(value)
                self.unknown.discard(value)
                await asyncio.sleep(0.01)
            except OutcomeUnknown:
                self.given_up += 1
            else:
                self.acknowledged[value] = receipt
                self.unknown.discard(value)

    async def wait_acknowledged(self, count: int, deadline_s: float = DEADLINE_S) -> None:
        async with asyncio.timeout(deadline_s):
            while len(self.acknowledged) < count:
                await asyncio.sleep(0.01)

    def check(self, served: list[bytes | None]) -> None:
        """Check that acknowledged values are at their offsets, and that no value is duplicated.

        Refused values, and values that were never sent, must be absent.
        """
        for value, receipt in self.acknowledged.items():
            assert served[receipt.first_offset] == value
        assert len(served) == len(set(served)), "a value is there twice"
        assert not self.refused & set(served), "a refused value was written"
        assert set(served) <= set(self.acknowledged) | self.unknown


async def served_by(url: str, stream: str) -> list[bytes | None]:
    """Return the stream's values from the node at `url`, including all acknowledged so far."""
    values: list[bytes | None] = []
    async with AsyncClient([url]) as client:
        while True:
            records = await client.read(
                stream, offset=len(values), limit=5000, consistency="linearizable"
            )
            if not records:
                return values
            assert records[0].offset == len(values)
            values += [record.value for record in records]


@contextlib.asynccontextmanager
async def load_on(cluster: ProcessCluster) -> AsyncIterator[History]:
    """Append during the block; check that no append fails and each node has each record once."""
    async with AsyncClient(cluster.urls) as client:
        await client.create_stream("load")
    history = History(cluster.urls, "load")
    writing = asyncio.create_task(history.run(writers=4, timeout_s=60))
    try:
        await history.wait_acknowledged(50)
        yield history
        await history.wait_acknowledged(len(history.acknowledged) + 50)
        assert not history.refused
        assert not history.given_up
    finally:
        writing.cancel()
        with contextlib.suppress(asyncio.CancelledError):
            await writing
    await cluster.leader()
    for url in cluster.urls:
        history.check(await served_by(url, "load"))
