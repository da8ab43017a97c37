"""A librdkafka consumer whose connection stalls during an election, and which must not rewind."""

from __future__ import annotations

import asyncio
from contextlib import suppress

from confluent_kafka import Consumer, TopicPartition

from cute_logger.client import OutcomeUnknown
from support.holding_proxy import Hold, HoldingProxy
from support.waiting import until

from ..contents import EPOCH_MS
from ..model import Content, Partition, expect
from ..run import Run, operation

SETTINGS = {
    "client.software.name": "Warehouse",  # no workaround for a known library applies
    "client.software.version": "25.3",
    "group.id": "warehouse",
    "enable.auto.commit": False,
    "fetch.wait.max.ms": 50,
    "topic.metadata.refresh.interval.ms": 250,
    "metadata.max.age.ms": 300_000,
    "reconnect.backoff.max.ms": 500,
    "log_level": 0,
}
QUEUEING_S = 0.6
"""Time in which a Fetch and another Metadata request queue behind the held one."""
RESPONSE_S = 0.05


@operation(weight=0.3)
async def kafka_fetch_with_old_epoch(run: Run) -> None:
    """Deliver Metadata, a Fetch with the old leader epoch, and Metadata again, after an election.

    The first response makes librdkafka ask where the old epoch ended. If the Fetch returns records
    of the new epoch, it takes that end for a truncation, and reads them again. A transactional
    copier then stores them twice.
    """
    name, leader, ports = f"rewind-{len(run.steps)}", await run.leader(), run.cluster.http
    await run.create(name, {})
    (partition,) = run.model.topic(name)
    offsets: list[int] = []
    async with HoldingProxy(2, [*ports.values()], lambda: [ports[leader]]) as proxy:
        consumer = Consumer(SETTINGS | {"bootstrap.servers": proxy.address})

        def has_read_all() -> bool:
            offsets.extend(each.offset() for each in consumer.consume(100, 0) if not each.error())
            return partition.end - 1 in offsets

        try:
            consumer.assign([TopicPartition(name, 0, 0)])
            await _append(run, partition)
            await until(has_read_all, "the records of the old epoch")
            proxy.hold = hold = Hold("Metadata", after="Fetch")
            await hold.reached.wait()
            await asyncio.sleep(QUEUEING_S)
            for node in run.random.choice(sorted(ports.keys() - {leader})), leader:
                with suppress(OutcomeUnknown):  # on a busy machine another node may win
                    await run.log.transfer_leadership(node)
            await _append(run, partition)
            proxy.delay_s = RESPONSE_S
            hold.released.set()
            await until(has_read_all, "the records of the new epoch")
            proxy.delay_s = 0
            await _append(run, partition)
            await until(has_read_all, "the records after the validation")
        finally:
            await asyncio.to_thread(consumer.close)
    expect("offsets that librdkafka read", offsets, [*range(partition.end)])
    await run.leader()


async def _append(run: Run, partition: Partition) -> None:
    count = run.random.randint(1, 20)
    await run.append(partition, [Content(None, b"%d" % n, (), EPOCH_MS) for n in range(count)])
