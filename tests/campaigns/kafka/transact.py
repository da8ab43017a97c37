"""A transactional producer that follows commands: `transact.py LIBRARY SERVERS PARTITIONS`.

Each line of input is `init`, `begin`, `commit`, `abort`, or a value to send to every partition
without waiting. The response is a line with `ok` or the error. The topic and the transactional id
are named after the library.
"""

from __future__ import annotations

import asyncio
import sys
import threading
import time
from collections.abc import Callable
from contextlib import suppress

from aiokafka import AIOKafkaProducer
from confluent_kafka import KafkaException, Producer

TRANSACTION_TIMEOUT_MS = 600_000


class Librdkafka:
    def __init__(self, servers: str, partitions: int) -> None:
        self._partitions = partitions
        self._settings = {
            "bootstrap.servers": servers,
            "transactional.id": "librdkafka",
            "transaction.timeout.ms": TRANSACTION_TIMEOUT_MS,
            "reconnect.backoff.max.ms": 500,
            "debug": "eos",
        }
        self._producer: Producer | None = None
        threading.Thread(target=self._refresh_metadata, daemon=True).start()

    def _refresh_metadata(self) -> None:
        """Send one request at a time; those of librdkafka's timer can queue up at a slow node."""
        while True:
            time.sleep(0.3)
            if self._producer is not None:
                with suppress(KafkaException):
                    self._producer.list_topics("librdkafka", 60)

    async def execute(self, command: str) -> None:
        match command:
            case "init":
                self._producer = Producer(self._settings)
                _retry(self._producer.init_transactions)
            case "begin":
                self._producer.begin_transaction()
            case "commit":
                # Each call wakes the threads of all brokers, as a busy program does.
                deadline = time.monotonic() + 2
                while self._producer.flush(0.002) and time.monotonic() < deadline:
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
                    transaction_timeout_ms=TRANSACTION_TIMEOUT_MS,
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
