"""The FastStream client for `clients.py`: `python with_faststream.py NODES NUMBERS`."""

import asyncio
import sys
from functools import partial

from faststream import AckPolicy
from faststream.kafka import KafkaBroker, KafkaMessage

_, NODES, NUMBERS = sys.argv

broker = KafkaBroker(NODES.split(","), enable_idempotence=True, logger=None)


@broker.subscriber(
    NUMBERS, group_id=NUMBERS, auto_offset_reset="earliest", ack_policy=AckPolicy.ACK
)
async def consume(record: KafkaMessage) -> None:
    print("seen", record.body.decode(), flush=True)


def tell_sent(number: str, sent: asyncio.Future[object]) -> None:
    print("again" if sent.exception() else "sent", number, flush=True)


async def produce() -> None:
    async with broker:
        await broker.start()
        while line := await asyncio.to_thread(sys.stdin.readline):
            number = line.strip()
            sent = await broker.publish(number.encode(), NUMBERS, no_confirm=True)
            sent.add_done_callback(partial(tell_sent, number))
        await asyncio.Event().wait()


asyncio.run(produce())
