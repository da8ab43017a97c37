"""Benchmarks of Kafka transactions with librdkafka: one very large one, and many small ones."""

from __future__ import annotations

import os
import time

from confluent_kafka import Consumer, Producer, TopicPartition

from benchmarks.tools.trial import Trial
from cute_logger import Client
from cute_logger.client import StreamInfo
from cute_logger.testing import CuteCluster

RECORD_BYTES = 1000
SETTLE_S = 600.0
"""Seconds that the nodes get to materialize a committed transaction before the benchmark fails."""


def kafka_transactions(
    trial: Trial, rounds: int = 5, megabytes: int = 100, small: int = 500
) -> None:
    """Compare one transaction of `megabytes` MB with plain appends of the same amount.

    Records have 1,000 random bytes, and go to one partition on three nodes. The commit is timed
    after a flush. "Settling" is the time from then until every node has copied the staged segments
    into the partition. Finally, `small` one-record transactions run one after another, with and
    without a consumer group's offset.
    """
    count = megabytes * 1_000_000 // RECORD_BYTES
    with CuteCluster(trial.folder) as cluster:
        log = cluster.client()
        at = {"bootstrap.servers": ",".join(url.removeprefix("http://") for url in cluster.urls)}
        plain = Producer(at | {"enable.idempotence": True})
        till = Producer(at | {"transactional.id": "till", "transaction.timeout.ms": 900_000})
        till.init_transactions()
        for number in range(rounds):
            topics = f"plain-{number}", f"large-{number}"
            for topic, producer in zip(topics, (plain, till), strict=True):
                log.create_stream(topic)
                producer.list_topics(topic)
            trial.note("plain appends", {"MB/s": megabytes / _send(plain, topics[0], count)})
            till.begin_transaction()
            sending_s, began = _send(till, topics[1], count), time.monotonic()
            till.commit_transaction()
            commit_s = time.monotonic() - began
            trial.note("one transaction", {"MB/s": megabytes / (sending_s + commit_s)})
            settling_s = _settle(trial, log.stream(topics[1]))
            trial.note("its end", {"commit, ms": 1000 * commit_s, "settling, s": settling_s})
            for topic in topics:
                trial.expect(_count(log, topic) == count, f"{topic} lacks records")
                log.delete_stream(topic)
        trial.compare("one transaction", "plain appends")
        _small(trial, log, at, rounds, small)


def _send(producer: Producer, topic: str, count: int) -> float:
    """Send `count` records, and return the seconds until all are acknowledged."""
    values = [os.urandom(RECORD_BYTES) for _ in range(1000)]
    began = time.monotonic()
    for number in range(count):
        while len(producer) > 50_000:
            producer.poll(0.005)
        producer.produce(topic, values[number % len(values)])
    producer.flush()
    return time.monotonic() - began


def _settle(trial: Trial, stream: StreamInfo) -> float:
    """Wait until all three nodes have materialized the stream's segments; return the seconds."""
    made = f"*/**/streams/{int(stream.id.rpartition('-')[2]):010}/*-1.log"
    began = time.monotonic()
    while len([*trial.folder.glob(made)]) < 3 * (stream.segments - 1):
        if time.monotonic() - began > SETTLE_S:
            trial.expect(False, "the links were not settled")
            break
        time.sleep(0.1)
    return time.monotonic() - began


def _count(log: Client, topic: str) -> int:
    return log.read(topic, offset=-1, consistency="linearizable")[-1].offset + 1


def _small(trial: Trial, log: Client, at: dict[str, str], rounds: int, count: int) -> None:
    log.create_stream("small")
    till = Producer(at | {"transactional.id": "small", "linger.ms": 0})
    till.init_transactions()
    till.list_topics("small")
    consumer = Consumer(at | {"group.id": "small"})
    group = consumer.consumer_group_metadata()
    for has_offset in rounds * (False, True):
        before, began = log.cluster().commit_index, time.monotonic()
        for number in range(count):
            till.begin_transaction()
            till.produce("small", b"x" * 100)
            if has_offset:
                till.send_offsets_to_transaction([TopicPartition("small", 0, number)], group)
            till.commit_transaction()
        rate = count / (time.monotonic() - began)
        entries = (log.cluster().commit_index - before) / count
        row = "small, with an offset" if has_offset else "small"
        trial.note(row, {"transactions/s": rate, "entries each": entries})
    consumer.close()
