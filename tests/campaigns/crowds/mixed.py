"""Streams of small records, written natively and by Kafka, with compression and without."""

from __future__ import annotations

import json
import random
from contextlib import closing
from typing import NamedTuple

from kafka.record.default_records import DefaultRecordBatchBuilder

from cute_logger import Record
from cute_logger.node.kafka.protocol.envelope import parse_response
from support import kafka

from .connection import Connection
from .nodes import Nodes

RARE_WORD = "overdue"
RARE_EVERY = 1_000
"""Distance between the records that contain `RARE_WORD`, which begin at offset 0."""
_PRODUCE_VERSION = 7
_GZIP = 1


class Mixed(NamedTuple):
    name: str
    number: int
    """The number by which a backup asks for it."""
    count: int


def key_of(offset: int) -> bytes:
    return b"key-%d" % offset


async def create_mixed(
    nodes: Nodes, name: str, count: int, *, batch_records: int, value_bytes: int
) -> Mixed:
    """Create a stream of JSON values. Its batches take the four forms in turn."""
    rng = random.Random(name)

    def value_of(offset: int) -> bytes:
        state = "paid" if offset % RARE_EVERY else RARE_WORD
        trace = rng.randbytes(value_bytes // 2).hex()
        return json.dumps({"n": offset, "state": state, "trace": trace}).encode()

    async with nodes.client() as log:
        await log.create_stream(name)
        with closing(await nodes.connect_to_leader()) as connection:
            for number, first in enumerate(range(0, count, batch_records)):
                rows = [(key_of(n), value_of(n)) for n in range(first, first + batch_records)]
                is_kafka, is_compressed = divmod(number % 4, 2)
                if is_kafka:
                    await _produce(connection, name, rows, _GZIP if is_compressed else 0)
                else:
                    records = [Record(value, key=key) for key, value in rows]
                    await log.produce(name, records, compression="zstd" if is_compressed else None)
        info = await log.stream(name)
    assert info.high_watermark == count
    return Mixed(name, int(info.id.rpartition("-")[2]), count)


async def _produce(
    connection: Connection, topic: str, rows: list[tuple[bytes, bytes]], codec: int
) -> None:
    builder = DefaultRecordBatchBuilder(2, codec, False, -1, -1, -1, batch_size=1 << 24)
    for number, (key, value) in enumerate(rows):
        builder.append(number, None, key, value, [])
    topics = kafka.of(topic, records=[bytes(builder.build())])
    fields = {"acks": -1, "timeout_ms": 60_000, "topics": topics}
    await connection.send(kafka.request("Produce", _PRODUCE_VERSION, **fields))
    data = await connection.read(int.from_bytes(await connection.read(4)))
    response = parse_response(kafka.BY_NAME["Produce"], _PRODUCE_VERSION, data)
    assert not kafka.one(response["topics"])["error"]
