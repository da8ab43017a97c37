"""A transactional copier: `python with_librdkafka.py ADDRESS NAME INSTANCE SETTING=VALUE…`.

It copies NAME-in to NAME-out. It repeats, aborts or exits, as each error advises.
"""

import sys
from collections.abc import Callable

from confluent_kafka import Consumer, KafkaError, KafkaException, Message, Producer, TopicPartition

_, ADDRESS, NAME, INSTANCE, *WORDS = sys.argv
SETTINGS = dict(word.split("=") for word in WORDS)
COMMON = {name: SETTINGS.pop(name) for name in [*SETTINGS] if name.startswith("client.")} | {
    "bootstrap.servers": ADDRESS,
    "reconnect.backoff.max.ms": 500,
}
CONSUMER = {
    "group.id": NAME,
    "enable.auto.commit": False,
    "topic.metadata.refresh.interval.ms": 1000,
    "metadata.max.age.ms": 300_000,
}
TRANSACTIONS = {name: SETTINGS.pop(name) for name in [*SETTINGS] if name.startswith("transaction")}


def repeat(call: Callable[..., object], *arguments: object) -> None:
    while True:
        try:
            call(*arguments)
            return
        except KafkaException as failure:
            if not failure.args[0].retriable():
                raise


def copy(record: Message) -> None:
    member = consumer.consumer_group_metadata()
    end = TopicPartition(record.topic(), 0, record.offset() + 1, leader_epoch=record.leader_epoch())
    producer.begin_transaction()
    try:
        producer.produce(f"{NAME}-out", record.value(), INSTANCE)
        repeat(producer.send_offsets_to_transaction, [end], member)
        repeat(producer.commit_transaction)
    except KafkaException as failure:
        print("aborting:", failure, flush=True)
        if failure.args[0].fatal():
            raise
        repeat(producer.abort_transaction)
        # If the partition is revoked meanwhile, its next owner starts at the committed offset.
        consumer.seek(TopicPartition(record.topic(), 0, record.offset()))


producer = Producer(COMMON | TRANSACTIONS)
repeat(producer.init_transactions)
consumer = Consumer(COMMON | CONSUMER | SETTINGS)
consumer.subscribe([f"{NAME}-in"])
while True:
    if (message := consumer.poll(0.2)) is None:
        continue
    if message.error() is None:
        copy(message)
    elif message.error().code() == KafkaError._FATAL:
        raise KafkaException(message.error())
