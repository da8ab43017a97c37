"""The aiokafka client for `clients.py`: `python with_aiokafka.py NODES NUMBERS COPIES`."""

import asyncio
import sys
from contextlib import suppress
from functools import partial

from aiokafka import (
    AIOKafkaConsumer,
    AIOKafkaProducer,
    ConsumerRebalanceListener,
    ConsumerRecord,
    TopicPartition,
)
from aiokafka.errors import KafkaError

_, NODES, NUMBERS, COPIES = sys.argv
AT = {"bootstrap_servers": NODES.split(","), "client_id": "shop"}
GROUP = {"auto_offset_reset": "earliest", "enable_auto_commit": False}


async def produce() -> None:
    async with AIOKafkaProducer(**AT, enable_idempotence=True) as producer:
        while line := await asyncio.to_thread(sys.stdin.readline):
            sent = await producer.send(NUMBERS, line.strip().encode())
            sent.add_done_callback(partial(tell_sent, line.strip()))


def tell_sent(number: str, sent: asyncio.Future[object]) -> None:
    print("again" if sent.exception() else "sent", number, flush=True)


class Handover(ConsumerRebalanceListener):
    """Holds the copier's transactional producer, and closes it when the partition is revoked.

    It follows the example in `docs/kafka.md`, for one partition.
    """

    def __init__(self) -> None:
        self.busy = asyncio.Lock()
        self.producer: AIOKafkaProducer | None = None

    async def on_partitions_revoked(self, _: object) -> None:
        async with self.busy:
            await self.drop_producer()

    async def drop_producer(self) -> None:
        if self.producer is not None:
            with suppress(KafkaError):
                await self.producer.stop()
        self.producer = None

    async def on_partitions_assigned(self, _: object) -> None:
        print("joined 0", flush=True)


async def copy() -> None:
    """Copy records in transactions, and replace the producer after any Kafka error.

    An aiokafka producer fails permanently if a node dies while it looks up its coordinator.
    """
    options = GROUP | {"group_id": NUMBERS, "isolation_level": "read_committed"}
    handover, consumer = Handover(), AIOKafkaConsumer(**AT, **options)
    consumer.subscribe([NUMBERS], listener=handover)
    async with consumer:
        while True:
            found = await consumer.getmany(timeout_ms=50)
            async with handover.busy:
                for place, records in found.items():
                    try:
                        if handover.producer is not None:
                            await copy_some(handover.producer, place, records)
                            continue
                        handover.producer = AIOKafkaProducer(**AT, transactional_id=NUMBERS)
                        await handover.producer.start()
                        consumer.seek(place, await consumer.committed(place) or 0)
                    except KafkaError as error:
                        print(f"again {error!r}", flush=True)
                        await handover.drop_producer()
                        consumer.seek(place, records[0].offset)  # the next producer seeks anew


async def copy_some(
    producer: AIOKafkaProducer, place: TopicPartition, records: list[ConsumerRecord]
) -> None:
    async with producer.transaction():
        for record in records:
            await producer.send(COPIES, record.value)
        await producer.send_offsets_to_transaction({place: records[-1].offset + 1}, NUMBERS)


async def consume() -> None:
    async with AIOKafkaConsumer(COPIES, **AT, **GROUP, group_id=COPIES) as consumer:
        while True:
            found: dict[TopicPartition, list[ConsumerRecord]]
            found = await consumer.getmany(timeout_ms=50)
            for records in found.values():
                for record in records:
                    print("seen", record.value.decode(), flush=True)
            try:
                if found:
                    await consumer.commit()
            except KafkaError as error:
                print("again", repr(error), flush=True)


async def read() -> None:
    options = {"auto_offset_reset": "earliest", "group_id": f"{NUMBERS}-reader"}
    async with AIOKafkaConsumer(NUMBERS, **AT, **options) as consumer:
        async for record in consumer:
            print("read", record.value.decode(), flush=True)


async def main() -> None:
    others = [asyncio.create_task(work()) for work in (copy, consume, read)]
    await produce()
    await asyncio.gather(*others)


asyncio.run(main())
