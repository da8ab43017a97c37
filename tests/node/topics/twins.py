"""A topic and a plain stream that get the same commits, and the operations that make them."""

from __future__ import annotations

import json
import random
import shlex
from collections.abc import Iterable
from dataclasses import dataclass, field
from itertools import count
from pathlib import Path
from typing import Any

from cute_logger.client import AsyncClient, Record, TxAppend
from cute_logger.common.partitions import partition_name
from support.command import cute_here
from support.waiting import until

KEYS = [f"key-{number}" for number in range(8)]
FIRST_MS = 1_700_000_000_000
SPREAD_MS = 40_000
"""Range of a timestamp's random part. Each record adds a second, so they ascend only roughly."""


@dataclass
class Twin:
    """One of the two streams, with what its readers remember."""

    name: str
    log: AsyncClient
    nodes: list[Any]
    folder: Path
    cursor: str | None = None
    """The cursor of the last page that a continuing reader has had."""
    groups: Iterable[int] = field(default_factory=count)

    @property
    def urls(self) -> list[str]:
        return [node.config.http_url for node in self.nodes]

    def new_group(self) -> str:
        return f"{self.name}-{next(self.groups)}"

    async def cute(self, line: str, stdin: bytes | None = None) -> bytes:
        """Run a command, in which NAME is the stream, and return its output."""
        words = shlex.split(line.replace("NAME", self.name))
        done = await cute_here(*words, stdin=stdin, CUTE_SERVER=",".join(self.urls))
        assert done.code == 0, f"cute {line}: {done.stderr}"
        return done.stdout


class Twins:
    """The writer of both streams. The topic begins with one partition."""

    def __init__(self, log: AsyncClient, nodes: list[Any], folder: Path, seed: int) -> None:
        self.log, self.nodes, self.rng = log, nodes, random.Random(seed)
        self.plain = Twin("plain", log, nodes, folder)
        self.topic = Twin("topic", log, nodes, folder)
        self.both = self.plain, self.topic
        self.partitions = 1
        self.written = 0

    async def create(self) -> None:
        for twin in self.both:
            await self.log.create_stream(twin.name, {"partitioner": "murmur2"})
            await self.log.create_index(twin.name, "user", "value:/user")
            await self.log.create_index(twin.name, "price", "value:/price")

    async def write(self) -> None:
        """Make one random write to both streams."""
        ways = {
            self._append_by_name: 8,
            self._append_by_another_hash: 4,
            self._append_to_a_partition: 4,
            self._delete_a_key: 2,
            self._transact: 3,
            self._import: 2,
        }
        await self.rng.choices([*ways], [*ways.values()])[0]()

    async def grow(self) -> None:
        self.partitions += self.rng.randint(1, 3)
        await self.log.alter_stream("topic", partitions=self.partitions)

    async def fail_over(self) -> None:
        await fail_over(self.nodes)

    async def move_to_history(self) -> None:
        """Copy both streams, and trim the same oldest commits from each."""
        records = await self.log.read("topic")
        entries = sorted({record.index for record in records})
        first_kept = self.rng.choice(entries[len(entries) // 4 : len(entries) // 2])
        trimmed = [record for record in records if record.index < first_kept]
        for twin in self.both:
            await twin.cute(f"history copy NAME {twin.folder}")
        await self.log.trim("plain", len(trimmed))
        for partition, last in {record.stream: record.offset for record in trimmed}.items():
            await self.log.trim(partition, last + 1)

    def _records(self, key: str | None = None, most: int = 4) -> list[Record]:
        records = []
        for _ in range(self.rng.randint(1, most)):
            self.written += 1
            fields = {"n": self.written, "user": self.rng.choice("abc")}
            fields |= {"price": self.rng.randrange(6), "level": self.rng.choice(["info", "error"])}
            timestamp = FIRST_MS + 1000 * self.written + self.rng.randrange(SPREAD_MS)
            records.append(Record(json.dumps(fields), key or self._key(), timestamp=timestamp))
        return records

    def _key(self) -> str:
        return self.rng.choice(KEYS)

    def _any_partition(self) -> str:
        return partition_name("topic", self.rng.randrange(self.partitions))

    async def _append(self, name: str, records: list[Record]) -> None:
        await self.log.produce("plain", records)
        await self.log.produce(name, records)

    async def _append_by_name(self) -> None:
        await self._append("topic", self._records(self._key()))

    async def _append_by_another_hash(self) -> None:
        """Place a key as librdkafka does."""
        key = self._key()
        partition = await self.log.partition("topic", key, partitioner="crc32")
        await self._append(partition, self._records(key))

    async def _append_to_a_partition(self) -> None:
        await self._append(self._any_partition(), self._records())

    async def _delete_a_key(self) -> None:
        (record,) = self._records(most=1)
        await self._append("topic", [Record(None, record.key, timestamp=record.timestamp)])

    async def _transact(self) -> None:
        """Append to several partitions, in ascending order: history keeps no other in an entry."""
        partitions = sorted({self._any_partition() for _ in range(3)})
        batches = [self._records(most=2) for _ in partitions]
        await self.log.transact([TxAppend("plain", [each for batch in batches for each in batch])])
        await self.log.transact([*map(TxAppend, partitions, batches, strict=True)])

    async def _import(self) -> None:
        """Import one key's records, since a copy keeps no order between keys.

        Some lines name a partition, and the others are routed.
        """
        named_share = self.rng.choice([0, 0.5, 1])
        lines = [
            {"key": each.key, "value": each.value, "timestamp": each.timestamp}
            | ({"stream": self._any_partition()} if self.rng.random() < named_share else {})
            for each in self._records(self._key())
        ]
        text = "".join(json.dumps(line, default=bytes.decode) + "\n" for line in lines)
        for twin in self.both:
            await twin.cute("import NAME --ignore-order", text.encode())


async def fail_over(nodes: list[Any]) -> None:
    leader = next(node for node in nodes if node.replica.status.is_leader)
    others = [node for node in nodes if node is not leader]
    await leader.replica.stop()
    leader.context.replica = None
    await until(lambda: any(node.replica.status.is_leader for node in others))
    await leader.recover()
    await until(lambda: all(node.replica.status.ready for node in nodes))
