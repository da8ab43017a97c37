"""The confluent-kafka client for `clients.py`.

Usage: `python with_confluent_kafka.py NODES NUMBERS COPIES`.
"""

import os
import sys
from threading import Thread

from confluent_kafka import Consumer, KafkaException, Message, Producer

_, NODES, NUMBERS, COPIES = sys.argv
AT = {"bootstrap.servers": NODES, "client.id": "shop"}
if os.environ["NODES_DIE_OFTEN"]:  # docs/reference/kafka-clients.md explains these
    AT |= {"reconnect.backoff.max.ms": "500", "metadata.recovery.strategy": "none"}
GROUP = AT | {"auto.offset.reset": "earliest", "enable.auto.commit": "false"}
GROUP["group.protocol"] = os.environ["GROUP_PROTOCOL"]


def tell(text: str) -> None:
    """Write a line in a single call, because several threads print."""
    sys.stdout.write(f"{text}\n")
    sys.stdout.flush()


def produce() -> None:
    producer = Producer(AT | {"enable.idempotence": "true"})
    for line in sys.stdin:
        producer.produce(NUMBERS, line.strip(), on_delivery=tell_sent)
        producer.poll(0)
    producer.flush()


def tell_sent(error: object, message: Message) -> None:
    if error is None:
        tell(f"sent {message.value().decode()}")


def copy() -> None:
    consumer = Consumer(GROUP | {"group.id": NUMBERS, "isolation.level": "read_committed"})
    consumer.subscribe([NUMBERS], on_assign=lambda *_: tell("joined 0"))
    while True:
        producer = Producer(AT | {"transactional.id": NUMBERS})
        try:
            producer.init_transactions()
            go_back(consumer)
            while True:
                copy_some(consumer, producer)
        except KafkaException as error:
            tell(f"again {error!r}")


def copy_some(consumer: Consumer, producer: Producer) -> None:
    """Copy the available records in one transaction; if it must abort, rewind the consumer."""
    records = [each for each in consumer.consume(500, timeout=0.05) if each.error() is None]
    if not records:
        return
    producer.begin_transaction()
    try:
        for record in records:
            producer.produce(COPIES, record.value())
        offsets = consumer.position(consumer.assignment())
        producer.send_offsets_to_transaction(offsets, consumer.consumer_group_metadata())
        producer.commit_transaction()
    except KafkaException as error:
        tell(f"again {error!r}")
        if not error.args[0].txn_requires_abort():
            raise
        producer.abort_transaction()
        go_back(consumer)


def go_back(consumer: Consumer) -> None:
    """Seek back to the committed offsets."""
    for place in consumer.committed(consumer.assignment()):
        place.offset = max(place.offset, 0)
        consumer.seek(place)


def consume() -> None:
    consumer = Consumer(GROUP | {"group.id": COPIES})
    consumer.subscribe([COPIES])
    while True:
        records = [each for each in consumer.consume(500, timeout=0.05) if each.error() is None]
        for record in records:
            tell(f"seen {record.value().decode()}")
        try:
            if records:
                consumer.commit(asynchronous=False)
        except KafkaException as error:
            tell(f"again {error!r}")


def read() -> None:
    consumer = Consumer(GROUP | {"enable.auto.commit": "true", "group.id": f"{NUMBERS}-reader"})
    consumer.subscribe([NUMBERS])
    while True:
        if (record := consumer.poll()).error() is None:
            tell(f"read {record.value().decode()}")


for work in (copy, consume, read):
    Thread(target=work).start()
produce()
