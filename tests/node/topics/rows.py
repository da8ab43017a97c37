"""The kinds of rows in the tables of interfaces, and the topic on which a row is checked."""

from __future__ import annotations

import asyncio
import shlex
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any, TypeAlias

import confluent_kafka

from cute_logger.client import AsyncClient
from cute_logger.client.partitions import no_partition_warning
from support.command import cute_here
from support.waiting import DEADLINE_S

PARTITION_COUNT = 3
VALUES = {f"k{number}": f"value-{number:02}" for number in range(12)}
"""Each topic's records, by key."""


@dataclass
class Topic:
    """A topic with the index `by-key`, and a group of its own name at the start of the first
    partition."""

    name: str
    node: Any
    log: AsyncClient
    folder: Path

    @property
    def partitions(self) -> list[str]:
        return [self.name, *(f"{self.name}@{number}" for number in range(1, PARTITION_COUNT))]

    async def cute(self, line: str) -> str:
        """Run a command, in which TOPIC and FOLDER are replaced; return all its output."""
        line = line.replace("TOPIC", self.name).replace("FOLDER", str(self.folder))
        words = shlex.split(line)
        done = await cute_here(*words, stdin=b"a line\n", CUTE_SERVER=self.node.config.http_url)
        assert done.code == 0, done.stderr
        return done.stdout.decode() + done.stderr


async def create_topics(topics: list[Topic]) -> None:
    for topic in topics:
        topic.folder.mkdir(exist_ok=True)
        await topic.log.create_stream(topic.name, partitions=PARTITION_COUNT)
        with no_partition_warning():
            await topic.log.create_index(topic.name, "by-key", "key")
            await topic.log.commit_offset(topic.name, topic.name, 0)
    host, port = topics[0].node.config.http
    producer = confluent_kafka.Producer({"bootstrap.servers": f"{host}:{port}"})
    for topic in topics:
        for key, value in VALUES.items():
            producer.produce(topic.name, value, key)
    assert await asyncio.to_thread(producer.flush, DEADLINE_S) == 0
    assert all(
        partition.high_watermark for partition in await topics[0].log.streams(topics[0].name)
    )


Call: TypeAlias = Callable[[Topic], Awaitable[Any]]
Check: TypeAlias = Callable[[Topic, Any], Awaitable[bool]]


async def has_all_values(topic: Topic, result: object) -> bool:
    return all(value in str(result) for value in VALUES.values())


async def names_all_partitions(topic: Topic, result: object) -> bool:
    return all(name in str(result) for name in topic.partitions)


async def is_deleted(topic: Topic, result: object) -> bool:
    return not await topic.log.streams(topic.name)


async def is_altered(topic: Topic, result: object) -> bool:
    settings = [each.config["retention.records"] for each in await topic.log.streams(topic.name)]
    return settings == [77] * PARTITION_COUNT


def contains(text: str) -> Check:
    async def check(topic: Topic, result: object) -> bool:
        return text.replace("TOPIC", topic.name) in str(result)

    return check


@dataclass(frozen=True)
class Covers:
    """The call covers all partitions, as `check` confirms, and logs no warning."""

    call: Call
    check: Check = has_all_values


@dataclass(frozen=True)
class Signals:
    """The call covers only the first partition; its result or its warning has the text `signal`."""

    call: Call
    signal: str


Table: TypeAlias = dict[str, list[Covers | Signals] | str]
"""For each interface its forms, or the reason why it neither covers a topic nor signals."""

DEAD_LETTERS = "workers append dead letters only to the partition that they name"
LOG_LINES = "log lines have no key, so the first partition serves every reader"
NO_STREAM = "its name is that of a group or a token"
