"""Waits for a producer's outcomes that, unlike `flush`, leave its failures unchecked."""

from __future__ import annotations

from cute_logger.client import BatchingProducer, SyncProducer


async def drain(producer: BatchingProducer) -> None:
    await producer._drain()


def drain_blocking(producer: SyncProducer) -> None:
    async def send_all() -> None:
        producer.take_over()
        await drain(producer._producer)

    producer._thread.run(send_all())
