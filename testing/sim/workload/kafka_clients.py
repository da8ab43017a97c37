"""Writers and readers that use aiokafka."""

from __future__ import annotations

import logging
import random

from aiokafka import AIOKafkaConsumer, AIOKafkaProducer, TopicPartition

from .ledger import EVENTS, Ledger, Reader

logging.getLogger("aiokafka").setLevel(logging.CRITICAL)  # it reports every retry


def _brokers(ledger: Ledger) -> list[str]:
    return [url.removeprefix("http://") for url in ledger.urls]


async def produce(ledger: Ledger) -> None:
    """Send records as an idempotent producer."""
    async with AIOKafkaProducer(
        bootstrap_servers=_brokers(ledger), enable_idempotence=True, request_timeout_ms=5000
    ) as producer:
        async for _ in ledger.turns():
            value, end = ledger.new_value(), ledger.end
            receipt = await producer.send_and_wait(EVENTS, value)
            ledger.appended(receipt.offset, value, end)


async def transact(ledger: Ledger) -> None:
    """Commit or abort transactions of two records."""
    async with AIOKafkaProducer(
        bootstrap_servers=_brokers(ledger), transactional_id="pairs", request_timeout_ms=5000
    ) as producer:
        async for _ in ledger.turns():
            values, commits = [ledger.new_value(), ledger.new_value()], random.random() < 0.7
            await producer.begin_transaction()
            for value in values:
                await producer.send_and_wait(EVENTS, value)
            await (producer.commit_transaction() if commits else producer.abort_transaction())
            for value in values:
                (ledger.written if commits else ledger.refused)(value)


class KafkaGroup(Reader):
    """A Kafka group that commits each record, and whose new members begin behind the commits."""

    _committed = 0

    async def run(self) -> None:
        committed = self._committed
        async with AIOKafkaConsumer(
            EVENTS,
            bootstrap_servers=_brokers(self._ledger),
            group_id=self._name,
            auto_offset_reset="earliest",
            enable_auto_commit=False,
            session_timeout_ms=6000,
            rebalance_timeout_ms=6000,
            request_timeout_ms=8000,
            heartbeat_interval_ms=1000,
        ) as consumer:
            async for record in consumer:
                self.got(record.offset, record.value, committed)
                await consumer.commit({TopicPartition(EVENTS, 0): record.offset + 1})
                self._committed = max(self._committed, record.offset + 1)
