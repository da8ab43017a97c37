"""A transactional producer that follows commands: `transact.py LIBRARY SERVERS PARTITIONS`.

Each line of input is `init`, `begin`, `commit`, `abort`, or a value to send to every partition
without waiting. The response is a line with `ok` or the error. The topic and the transactional id
are named after the library.
"""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Callable
from contextlib import suppress

from aiokafka import AIOKafkaProducer
from confluent_kafka import KafkaException, Producer


class Librdkafka:
    def __init__(self, servers: str, partitions: int) -> None:
        self._partitions = partitions
        self._settings = {
            "bootstrap.servers": servers,
            "transactional.id": "librdkafka",
            "topic.metadata.refresh.interval.ms": 300,
            "metadata.max.age.ms": 900_000,
            "reconnect.backoff.max.ms": 500,
        }

    async def execute(self, command: str) -> None:
        match command:
            case "init":
                self._producer = Producer(self._settings)
                _retry(self._producer.init_transactions)
            case "begin":
                self._producer.begin_transaction()
            case "commit":
                # Each call wakes the threads of all brokers, as a busy program does.
                while self._producer.flush(0.002):
                    pass
                _retry(self._producer.commit_transaction)
            case "abort":
                _retry(self._producer.abort_transaction)
            case value:
                for partition in range(self._partitions):
                    self._producer.produce("librdkafka", value, partition=partition)


def _retry(call: Callable[[float], None]) -> None:
    """Repeat a call with a short timeout: each abort discards the batches that have failed."""
    while True:
        try:
            return call(1)
        except KafkaException as error:
            if not error.args[0].retriable():
                raise


class Aiokafka:
    def __init__(self, servers: str, partitions: int) -> None:
        self._servers = servers
        self._partitions = partitions
        self._producer: AIOKafkaProducer | None = None

    async def execute(self, command: str) -> None:
        match command:
            case "init":
                if self._producer is not None:
                    with suppress(Exception):  # it raises its fatal error again, or hangs
                        await asyncio.wait_for(self._producer.stop(), 5)
                self._producer = AIOKafkaProducer(
                    bootstrap_servers=self._servers,
                    transactional_id="aiokafka",
                    metadata_max_age_ms=300,
                )
                await self._producer.start()
            case "begin":
                await self._producer.begin_transaction()
            case "commit":
                await self._producer.commit_transaction()
            case "abort":
                await self._producer.abort_transaction()
            case value:
                for partition in range(self._partitions):
                    await self._producer.send("aiokafka", value.encode(), partition=partition)


async def main(library: str, servers: str, partitions: str) -> None:
    producer = {"librdkafka": Librdkafka, "aiokafka": Aiokafka}[library](servers, int(partitions))
    while line := await asyncio.to_thread(sys.stdin.readline):
        try:
            await producer.execute(line.strip())
        except Exception as error:
            print(repr(error), flush=True)
        else:
            print("ok", flush=True)


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
