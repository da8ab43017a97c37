"""`cute read` and `cute tail` hold few records, and need few round trips, in many partitions."""

from __future__ import annotations

import asyncio
import json
from collections import Counter
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from random import Random

import pytest

from cute_logger.client import AsyncClient, Record, TxAppend
from cute_logger.client.aio.concurrency import cancel_tasks
from cute_logger.client.read_budget import ReadBudget
from cute_logger.client.record_memory import memory_of
from cute_logger.commands.cli.reading import read as read_command
from cute_logger.commands.reading import merge, merge_budget
from cute_logger.commands.reading.ranges import Range
from cute_logger.commands.reading.tail import tail_pages
from cute_logger.common.units import KiB, MiB
from support.command import cute_here, start_cute
from support.round_trips import BACKLOG_RECORDS, BACKLOG_ROUND_TRIPS_MAX, RoundTrips, append_backlog
from support.waiting import DEADLINE_S, until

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


def measure_merges(monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """Return a list that gets the memory of all fetched records at each step of a merge."""
    sources, readers, held = set(), set(), []
    take_until, fetch = merge._Partition.take_until, merge_budget._Reader.fetch

    async def note(reader: merge_budget._Reader, *arguments: object) -> None:
        readers.add(reader)
        await fetch(reader, *arguments)

    def measure(source: merge._Partition, last_time: float) -> list[Record]:
        sources.add(source)
        waiting = sum(memory_of(piece.records) for each in readers for piece in each._pieces)
        held.append(waiting + sum(memory_of(each._records) for each in sources))
        return take_until(source, last_time)

    monkeypatch.setattr(merge_budget._Reader, "fetch", note)
    monkeypatch.setattr(merge._Partition, "take_until", measure)
    return held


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
    held = measure_merges(monkeypatch)
    assert (await cute_here(*command)).stdout == expected
    if "-n" not in words:  # its first merge is abandoned, and the measurement keeps it
        assert max(held) <= 40_000  # one record beyond the budget


@pytest.mark.real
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
    budget = ReadBudget(120_000)
    tails = [
        tail_pages(
            log,
            Range(name, 0, None),
            None,
            {},
            "raise",
            decoder=budget.add_partition(),
        )
        for name in (await log.stream("s")).partitions
    ]
    pages = await asyncio.gather(*map(anext, tails))
    assert sum(memory_of(page.records) for page in pages) <= 120_000
    for each in tails:
        await each.aclose()


# ---- round trips


@pytest.mark.parametrize("words", ["", "--reverse", "--contains x", "--from 2023-01-01"])
async def test_read_of_one_busy_partition_needs_few_round_trips(node, log, monkeypatch, words):
    await log.create_stream("s", partitions=100)
    await append_backlog(log, "s@50", b"x")
    await log.transact([TxAppend(f"s@{number}", [b"x"]) for number in range(60, 100)])
    trips = RoundTrips(monkeypatch)
    done = await cute_here("read", "s", "--server", node.config.http_url, *words.split())
    assert len(done.stdout.splitlines()) == BACKLOG_RECORDS + 40
    assert 0 < trips.by_stream["s@50"] <= BACKLOG_ROUND_TRIPS_MAX
    assert trips.in_sequence <= 40


async def test_read_fetches_interleaved_partitions_concurrently(node, log, monkeypatch) -> None:
    await log.create_stream("s", partitions=32)
    records = [Record(bytes(800), timestamp=FIRST_MS + number) for number in range(100)]
    await log.transact([TxAppend(name, records) for name in (await log.stream("s")).partitions])
    monkeypatch.setattr(merge_budget, "SHARED_BYTES", 32 * 16 * KiB)
    monkeypatch.setattr(merge_budget, "SPARE_BYTES", 64 * KiB)
    trips = RoundTrips(monkeypatch)
    done = await cute_here("read", "s", "--json", "--server", node.config.http_url)
    places = [*map(place_of, done.stdout.splitlines())]
    assert (len(places), places) == (3200, sorted(places))
    assert 0 < trips.in_sequence <= sum(trips.by_stream.values()) / 4


async def test_read_takes_the_spare_back_from_idle_partitions(node, log, monkeypatch) -> None:
    """Each burst ends early in a doubled page, whose later records then occupy the spare."""
    await log.create_stream("s", partitions=12)
    bursts = [62, 66, 66, 34, 34, 18, 18, 10, 10, 10, 10, 1000]
    for number, name in enumerate((await log.stream("s")).partitions):
        times = [FIRST_MS + number] * bursts[number] + [FIRST_MS + 100 + number] * 100
        await log.produce(name, [Record(bytes(800), timestamp=time) for time in times])
    monkeypatch.setattr(merge_budget, "SHARED_BYTES", 12 * 4 * KiB)
    monkeypatch.setattr(merge_budget, "SPARE_BYTES", 256 * KiB)
    trips, held = RoundTrips(monkeypatch), measure_merges(monkeypatch)
    done = await cute_here("read", "s", "--json", "--server", node.config.http_url)
    places = [*map(place_of, done.stdout.splitlines())]
    assert (len({*places}), places) == (sum(bursts) + 1200, sorted(places))
    assert max(held) <= (48 + 256 + 1) * KiB
    assert trips.by_stream["s@11"] <= 30


@asynccontextmanager
async def tailing(
    log: AsyncClient, budget: ReadBudget, since: int | None = None, **filters: str
) -> AsyncIterator[Counter[str]]:
    """Follow all partitions as `cute tail` does, and yield the number of records from each."""
    counts = Counter[str]()

    async def follow(name: str, end: int | None) -> None:
        part, decoder = Range(name, 0, end), budget.add_partition()
        async for page in tail_pages(log, part, since, filters, "raise", decoder=decoder):
            counts[name] += len(page.records)

    end = None if since is None else BACKLOG_RECORDS
    names = (await log.stream("s")).partitions
    tasks = [asyncio.create_task(follow(name, end)) for name in names]
    try:
        yield counts
    finally:
        await cancel_tasks(*tasks)


@pytest.mark.parametrize("options", [{}, {"contains": "x"}, {"since": FIRST_MS}], ids=str)
@pytest.mark.parametrize("is_burst", [False, True], ids=["backlog", "burst"])
async def test_tail_of_one_busy_partition_needs_few_round_trips(
    node, log, monkeypatch, options, is_burst
) -> None:
    await log.create_stream("s", partitions=100)
    if not is_burst:
        await append_backlog(log, "s@50", b"x")
    trips = RoundTrips(monkeypatch)
    async with tailing(log, ReadBudget(read_command.TAIL_BYTES_MAX), **options) as counts:
        if is_burst:
            await until(lambda: len(node.context.readers) == 100, "all partitions wait")
            trips.by_stream.clear()
            await append_backlog(log, "s@50", b"x")
        await until(lambda: counts["s@50"] == BACKLOG_RECORDS)
    assert 0 < trips.by_stream["s@50"] <= BACKLOG_ROUND_TRIPS_MAX


async def test_tail_subscribes_after_a_page_that_reaches_the_end(node, log, monkeypatch) -> None:
    await log.create_stream("s", partitions=20)
    await log.transact([TxAppend(name, [b"x"]) for name in (await log.stream("s")).partitions])
    trips = RoundTrips(monkeypatch)
    async with tailing(log, ReadBudget(MiB)) as counts:  # too small to lend credit
        await until(lambda: counts.total() == 20 and len(node.context.readers) == 20)
    assert {*map(int, trips.by_stream.values())} == {1}


async def test_credit_moves_to_the_partition_that_is_behind(node, log, monkeypatch) -> None:
    await log.create_stream("s", partitions=20)
    trips, budget = RoundTrips(monkeypatch), ReadBudget(4 * MiB)  # it has one loan
    async with tailing(log, budget) as counts:
        await until(lambda: len(node.context.readers) == 20, "all partitions wait")
        await append_backlog(log, "s@1", b"x")
        await until(lambda: counts["s@1"] == BACKLOG_RECORDS)
        assert 0 < budget._lent_bytes <= MiB
        assert not budget.lend_credit(MiB)  # as for another partition's first page of a burst
        await until(lambda: not budget._lent_bytes, "the idle subscription returns its loan")
        await append_backlog(log, "s@2", b"x")
        await log.produce("s@1", b"x")
        await until(lambda: counts.total() == 2 * BACKLOG_RECORDS + 1)
    assert trips.by_stream["s@2"] <= BACKLOG_ROUND_TRIPS_MAX
    assert not budget._lent_bytes
