"""A compacted topic has the current values of a plain stream with the same commits.

Writers with two hashes set and delete keys, leaders fail, and tombstones expire where they may.
"""

from __future__ import annotations

from contextlib import suppress
from random import Random

import pytest

from cute_logger.client import AsyncClient, MisplacedKey, Record
from cute_logger.common.partitioners import partition_of
from support.extent import extent
from support.seeds import seeds

from . import twin_rows
from .compacting import COMPACTED, compact
from .twins import FIRST_MS, KEYS, Twin, fail_over

ROUNDS = 3
WRITES_PER_ROUND = 25
PARTITIONS = 4
ROWS = twin_rows.get, twin_rows.table, twin_rows.cute_current


async def write(log: AsyncClient, rng: Random, *, by_name: bool) -> None:
    """Set or delete a key by the topic's name, or where librdkafka would."""
    key = rng.choice(KEYS).encode()
    value = None if rng.random() < 0.4 else b"%d" % rng.randrange(10**6)
    record = Record(value, key, timestamp=FIRST_MS)
    name = "topic" if by_name else f"topic@{partition_of(key, PARTITIONS, 'crc32')}"
    with suppress(MisplacedKey):
        await log.produce(name, record)
        await log.produce("plain", record)


async def fill(log: AsyncClient, partition: str, key: str) -> None:
    for name in "topic" if partition == "plain@0" else partition, "plain":
        await log.produce(name, Record(b"filler", key.encode(), timestamp=FIRST_MS))


@pytest.mark.slow
@pytest.mark.parametrize("is_split", [False, True], ids=["checked", "split"])
@pytest.mark.parametrize("seed", seeds(extent(1, 10)))
async def test_compacted_topic_equals_plain_stream(
    cluster, tmp_path, seed: int, is_split: bool
) -> None:
    rng = Random(seed)
    async with AsyncClient([node.config.http_url for node in cluster]) as log:
        plain, topic = (Twin(name, log, cluster, tmp_path) for name in ("plain", "topic"))
        await log.create_stream("plain", COMPACTED)
        await log.create_stream("topic", {} if is_split else COMPACTED, partitions=PARTITIONS)
        await write(log, rng, by_name=True)
        for number in range(ROUNDS):
            for _ in range(WRITES_PER_ROUND):
                await write(log, rng, by_name=rng.random() < 0.5)
            await log.alter_stream("topic", COMPACTED)
            if number == 1:
                await fail_over(cluster)
            leader = next(node for node in cluster if node.replica.status.is_leader)
            for name in "topic", "plain":
                await compact(leader, log, name, fill)
            if not is_split:
                assert all(record.value is not None for record in await log.read("topic"))
            for row in ROWS:
                assert await row(topic, Random(number)) == await row(plain, Random(number))
