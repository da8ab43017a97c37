"""A large append on each protocol. A writer is done once its append is acknowledged."""

from __future__ import annotations

import random
import re
from functools import cache
from typing import ClassVar

from cute_logger.node.kafka.protocol.envelope import parse_response
from support import kafka, write_routes

from .client import Client
from .connection import FAST, Connection, Link
from .nodes import SINK, SINK_PARTITIONS, Nodes
from .protocols import Refused, call, greet_with_frames, next_frame

RECORDS = 300
APPEND_BYTES = 3_000_000
TAG = re.compile(rb"tag-(\d{10})-(\d{4})-")
"""The beginning of a value, with the numbers of its append and of its record."""
_TAG_BYTES = 20
_PRODUCE_VERSION = 7


def _tag_of(append: int, record: int) -> str:
    return f"tag-{append:010}-{record:04}-"


@cache
def _fillers() -> list[str]:
    rng = random.Random(0)
    size = APPEND_BYTES // RECORDS - _TAG_BYTES
    return [rng.randbytes(size // 2).hex() for _ in range(RECORDS)]


def encode(route: str, append: int) -> bytes:
    """Return the request of the append with this number."""
    texts = [_tag_of(append, record) + filler for record, filler in enumerate(_fillers())]
    if route != "kafka":
        return write_routes.encode(route, f"{SINK}@0", texts).data
    partitions = [  # a batch of Kafka's may have 1 MiB
        {"index": n, "records": [kafka.batch(*map(str.encode, texts[n::SINK_PARTITIONS]))]}
        for n in range(SINK_PARTITIONS)
    ]
    topics = [{"name": SINK, "partitions": partitions}]
    return kafka.request("Produce", _PRODUCE_VERSION, acks=-1, timeout_ms=60_000, topics=topics)


@cache
def shared_request(route: str) -> bytes:
    return encode(route, 0)


class Writer(Client):
    route: ClassVar[str] = "json"

    def __init__(self, nodes: Nodes, number: int, link: Link = FAST) -> None:
        super().__init__(nodes, number, link)
        self.request = shared_request(self.route)
        self._is_acknowledged = False

    @property
    def is_done(self) -> bool:
        return self._is_acknowledged

    @property
    def moved_bytes(self) -> int:
        return APPEND_BYTES if self._is_acknowledged else 0

    async def _step(self, connection: Connection) -> None:
        await self._append(connection)
        self._is_acknowledged = True

    async def _append(self, connection: Connection) -> None:
        await call(connection, self.request)


class OtlpWriter(Writer):
    route = "otlp"


class LineWriter(Writer):
    route = "lines"


class FrameWriter(Writer):
    route = "frames"
    role = "leader"

    async def _begin(self, connection: Connection) -> None:
        await greet_with_frames(connection)

    async def _append(self, connection: Connection) -> None:
        await connection.send(self.request)
        _, size = await next_frame(connection)
        await connection.read(size)


class KafkaProducer(Writer):
    route = "kafka"
    role = "leader"

    async def _begin(self, connection: Connection) -> None:
        await self._ask(connection, kafka.request("ApiVersions", 0))

    async def _append(self, connection: Connection) -> None:
        data = await self._ask(connection, self.request)
        (topic,) = parse_response(kafka.BY_NAME["Produce"], _PRODUCE_VERSION, data)["topics"]
        if error := max(partition["error"] for partition in topic["partitions"]):
            raise Refused(error)

    async def _ask(self, connection: Connection, request: bytes) -> bytes:
        await connection.send(request)
        return await connection.read(int.from_bytes(await connection.read(4)))


WRITERS: dict[str, type[Writer]] = {
    "append-http": Writer,
    "append-frames": FrameWriter,
    "append-kafka": KafkaProducer,
    "append-otlp": OtlpWriter,
    "append-lines": LineWriter,
}
