"""A load that records its responses, to check them against the records that nodes serve."""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import AsyncIterator

from cute_logger.client import AsyncClient, OutcomeUnknown, Refused
from cute_logger.testing.cluster import ProcessCluster
from cute_logger.testing.sim.engine.checks import history as checks
from cute_logger.testing.sim.engine.checks.history import Operation, Outcome
from support.waiting import DEADLINE_S


class History:
    """Continuously appends unique values through all nodes, and records every response."""

    def __init__(self, urls: list[str], stream: str) -> None:
        self.urls = urls
        self.stream = stream
        self.acknowledged: list[Operation] = []
        self.refused: list[Operation] = []
        self.given_up = 0
        """Number of appends whose outcome their client did not learn."""
        self._checker = checks.History()

    async def run(self, writers: int, timeout_s: float) -> None:
        """Append until cancelled; each writer has one append in flight."""
        async with AsyncClient(self.urls) as client:
            await asyncio.gather(*(self._write(client, timeout_s) for _ in range(writers)))

    async def _write(self, client: AsyncClient, timeout_s: float) -> None:
        while True:
            await self.append(client, timeout_s)

    async def append(self, client: AsyncClient, timeout_s: float) -> None:
        """Append the next value, and record its outcome."""
        number = len(self._checker.operations)
        value = b"value %d" % number
        operation = Operation(number, self.stream, [value], b"", time.monotonic())
        self._checker.operations.append(operation)
        try:
            operation.receipt = await client.produce(self.stream, value, timeout=timeout_s)
        except Refused:
            operation.outcome = Outcome.REFUSED
            self.refused.append(operation)
            await asyncio.sleep(0.01)
        except OutcomeUnknown:
            operation.outcome = Outcome.UNKNOWN
            self.given_up += 1
        else:
            operation.outcome, operation.ended_at = Outcome.ACKED, time.monotonic()
            self.acknowledged.append(operation)

    async def wait_acknowledged(self, count: int, deadline_s: float = DEADLINE_S) -> None:
        async with asyncio.timeout(deadline_s):
            while len(self.acknowledged) < count:
                await asyncio.sleep(0.01)

    def check(self, served: list[bytes | None]) -> None:
        """Check that acknowledged values are at their offsets and in order, and none is doubled.

        Refused values, and values that were never sent, must be absent.
        """
        found: list[str] = []
        self._checker.check(
            lambda kind, text: found.append(f"{kind}: {text}"),
            {self.stream: dict(enumerate(served))},
        )
        sent = {operation.values[0] for operation in self._checker.operations}
        found += [f"never sent: {value!r}" for value in served if value not in sent]
        assert not found, "\n".join(found[:20])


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
