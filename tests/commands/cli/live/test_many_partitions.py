"""`cute read` and `cute tail` hold a limited number of records, however large the pages are."""

from __future__ import annotations

import asyncio
import json
from collections.abc import AsyncIterator
from random import Random

import pytest

from cute_logger.client import AsyncClient, Record
from cute_logger.client.partitions import no_partition_warning
from cute_logger.client.record_memory import memory_of
from cute_logger.commands.cli import read_command
from cute_logger.commands.cli.global_order import merge_budget, partitions
from support.command import cute_here, start_cute
from support.waiting import DEADLINE_S

pytestmark = pytest.mark.slow

FIRST_MS = 1_700_000_000_000
COUNT = 60


@pytest.fixture
async def log(node) -> AsyncIterator[AsyncClient]:
    async with AsyncClient(node.config.http_url, timeout=DEADLINE_S) as log:
        yield log


async def fill(log: AsyncClient, count: int) -> list[tuple[int, int, int]]:
    """Append records of mixed sizes, with ties in time; return their times, partitions, offsets."""
    random, places = Random(1), []
    await log.create_stream("s", partitions=count)
    with no_partition_warning():
        for number, name in enumerate((await log.stream("s")).partitions):
            times = sorted(FIRST_MS + random.randrange(50) for _ in range(COUNT))
            records = [Record(b"x" * random.choice([1, 300, 9000]), timestamp=ms) for ms in times]
            await log.produce(name, records[:45], compression="zstd")
            await log.produce(name, records[45:])
            places += [(ms, number, offset) for offset, ms in enumerate(times)]
    return places


def place_of(line: bytes) -> tuple[int, int, int]:
    record = json.loads(line)
    return record["timestamp"], int(record["stream"].partition("@")[2] or 0), record["offset"]


@pytest.mark.parametrize(
    "words",
    [
        "",
        "--reverse",
        "--contains x",
        "--from -20 --reverse",
        "--from 2023-11-14T22:13:20.010Z",
        "--max 70",
        "-n 70",
    ],
)
async def test_read_prints_the_same_within_a_small_budget(node, log, monkeypatch, words) -> None:
    places = await fill(log, 4)
    command = "read", "s", "--json", "--server", node.config.http_url, *words.split()
    expected = (await cute_here(*command)).stdout
    assert len(expected.splitlines()) >= 70
    if not words:
        assert [*map(place_of, expected.splitlines())] == sorted(places)
    monkeypatch.setattr(merge_budget, "SHARED_BYTES", 20_000)
    monkeypatch.setattr(merge_budget, "SPARE_BYTES", 10_000)
    sources, held, take_until = set(), [], partitions._Partition.take_until

    def measure(source: partitions._Partition, last_time: float) -> list[Record]:
        sources.add(source)
        held.append(sum(memory_of(each._records) for each in sources))
        return take_until(source, last_time)

    monkeypatch.setattr(partitions._Partition, "take_until", measure)
    assert (await cute_here(*command)).stdout == expected
    if "-n" not in words:  # its first merge is abandoned, and `sources` keeps it
        assert max(held) <= 40_000  # one record beyond the budget


@pytest.mark.parametrize("words", ["--from 0", "--from 0 --contains x", "--from 2023-01-01"])
async def test_tail_catches_up_in_turns_and_then_follows(node, log, words) -> None:
    places = await fill(log, 20)
    tail = await start_cute("tail", "s", "--json", "--server", node.config.http_url, *words.split())
    try:
        async with asyncio.timeout(DEADLINE_S):
            found = [place_of(await tail.stdout.readline()) for _ in places]
            await log.produce("s@19", Record(b"x", timestamp=FIRST_MS))
            assert place_of(await tail.stdout.readline()) == (FIRST_MS, 19, COUNT)
    finally:
        tail.terminate()
        await tail.communicate()
    assert sorted(found, key=lambda place: place[1]) == places


async def test_partitions_of_a_tail_share_one_budget(log) -> None:
    await fill(log, 6)
    budget = read_command.ReadBudget(120_000)
    tails = [
        read_command._tail_pages(
            log,
            read_command.Range(name, 0, None),
            None,
            {},
            "raise",
            decoder=budget.add_partition(),
        )
        for name in (await log.stream("s")).partitions
    ]
    with no_partition_warning():
        pages = await asyncio.gather(*map(anext, tails))
    assert sum(memory_of(page.records) for page in pages) <= 120_000
    for each in tails:
        await each.aclose()
