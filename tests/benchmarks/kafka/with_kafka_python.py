"""The kafka-python client for `clients.py`: `python with_kafka_python.py NODES NUMBERS`.

It uses no transactions, because version 3.0.13 can hang when a transaction coordinator dies.
"""

import sys
import time
from threading import Thread

from kafka import ConsumerRebalanceListener, KafkaConsumer, KafkaProducer
from kafka.errors import KafkaError

_, NODES, NUMBERS = sys.argv
AT = {"bootstrap_servers": NODES.split(","), "client_id": "shop"}
GROUP = {"auto_offset_reset": "earliest", "enable_auto_commit": False}


def tell(text: str) -> None:
    """Write a line in a single call, because several threads print."""
    sys.stdout.write(f"{text}\n")
    sys.stdout.flush()


def produce() -> None:
    producer = KafkaProducer(**AT, enable_idempotence=True)
    for line in sys.stdin:
        number = line.strip()
        sent = producer.send(NUMBERS, number.encode())
        sent.add_callback(lambda _, number=number: tell(f"sent {number}"))
        sent.add_errback(lambda error: tell(f"again {error!r}"))
    producer.flush()


class Joins(ConsumerRebalanceListener):
    def on_partitions_revoked(self, _: object) -> None:
        pass

    def on_partitions_assigned(self, _: object) -> None:
        tell("joined 0")


def consume() -> None:
    consumer = KafkaConsumer(**AT, **GROUP, group_id=NUMBERS)
    consumer.subscribe([NUMBERS], listener=Joins())
    # A consumer that joins without its topic's metadata joins twice, and can miss its assignment.
    while not consumer.partitions_for_topic(NUMBERS):
        time.sleep(0.05)
    while True:
        found = consumer.poll(timeout_ms=50)
        for records in found.values():
            for record in records:
                tell(f"seen {record.value.decode()}")
        try:
            if found:
                consumer.commit()
        except KafkaError as error:
            tell(f"again {error!r}")


Thread(target=consume).start()
produce()
