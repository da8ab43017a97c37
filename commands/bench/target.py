"""The interface to the system under test, and its implementation for Cute Logger."""

from __future__ import annotations

import os
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Sequence
from contextlib import AbstractAsyncContextManager, aclosing, asynccontextmanager
from typing import Protocol

from cute_logger.client.async_client import AsyncClient
from cute_logger.client.internal import allow_many_producers
from cute_logger.client.producer.producer import BatchingProducer

from .case import Case

PAGE_RECORDS = 10_000
SEND_RECORDS_MAX = 64

Acknowledged = Callable[[BaseException | None], None]
"""A callback for one `send`: called once, when all values are acknowledged or with the error."""


class Sender(Protocol):
    """A pipelined producer that sends values in order. Exiting its context waits for the values in
    flight.
    """

    async def send(self, values: Sequence[bytes], acknowledged: Acknowledged) -> None:
        """Accept the values; wait while the in-flight limit is reached."""


class Target(Protocol):
    """One client of the system under test; used on one event loop."""

    def values_per_send(self, value_bytes: int) -> int:
        """Return how many values `send` should be given at a time."""

    async def create(self, stream: str) -> None: ...

    async def remove(self, stream: str) -> None: ...

    async def append(self, stream: str, value: bytes) -> None:
        """Append one value and wait for its acknowledgement."""

    def sender(self, stream: str) -> AbstractAsyncContextManager[Sender]: ...

    def read(self, stream: str, count: int) -> AsyncGenerator[Sequence[bytes]]:
        """Yield the oldest `count` values of a stream, which must contain at least that many."""

    def follow(self, stream: str) -> AsyncGenerator[Sequence[bytes]]:
        """Yield all values from the oldest on, as they arrive, for ever."""

    async def close(self) -> None: ...


class CuteTarget:
    """The `Target` for a Cute Logger cluster, implemented with the public client."""

    def __init__(self, servers: Sequence[str], case: Case) -> None:
        self._client = AsyncClient(
            servers, ca=os.environ.get("CUTE_CA"), application_name="cute bench"
        )
        allow_many_producers(self._client)
        self._case = case

    def values_per_send(self, value_bytes: int) -> int:
        return max(1, min(SEND_RECORDS_MAX, self._case.batch_bytes // value_bytes // 2))

    async def create(self, stream: str) -> None:
        await self._client.create_stream(stream)

    async def remove(self, stream: str) -> None:
        await self._client.delete_stream(stream)

    async def append(self, stream: str, value: bytes) -> None:
        await self._client.produce(stream, value)

    @asynccontextmanager
    async def sender(self, stream: str) -> AsyncIterator[Sender]:
        case = self._case
        async with self._client.producer(
            stream,
            linger_ms=case.linger_ms,
            batch_bytes=case.batch_bytes,
            in_flight=case.in_flight,
            # Twice what can be in flight: enough for the next batches, and latency stays honest.
            buffer_bytes=2 * case.in_flight * max(case.batch_bytes, 2 * case.value_bytes),
        ) as producer:
            yield _CuteSender(producer)

    async def read(self, stream: str, count: int) -> AsyncGenerator[Sequence[bytes]]:
        pages = self._client.read_pages(stream, 0, count, page_records=PAGE_RECORDS)
        async with aclosing(pages):
            async for page in pages:
                yield [record.value or b"" for record in page.records]

    async def follow(self, stream: str) -> AsyncGenerator[Sequence[bytes]]:
        async with aclosing(self._client.tail_pages(stream, 0)) as pages:
            async for page in pages:
                yield [record.value or b"" for record in page.records]

    async def close(self) -> None:
        await self._client.close()


class _CuteSender:
    def __init__(self, producer: BatchingProducer) -> None:
        self._producer = producer

    async def send(self, values: Sequence[bytes], acknowledged: Acknowledged) -> None:
        future = await self._producer.send_many(values)
        future.add_done_callback(lambda done: acknowledged(done.exception()))
