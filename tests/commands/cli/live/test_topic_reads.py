"""`cute read`, `tail` and `export` print a topic as they print a stream with the same commits."""

from __future__ import annotations

import asyncio
import json
from collections.abc import AsyncIterator
from contextlib import aclosing
from math import inf
from random import Random

import pytest

from cute_logger.client import AsyncClient, Record, TxAppend, UnknownStream
from cute_logger.client.global_order.source import NodePages
from cute_logger.commands.cli.reading import neighbors
from cute_logger.commands.cli.reading import read as read_command
from cute_logger.commands.cli.reading.gaps import page_reader
from cute_logger.commands.cli.reading.global_order import tail_global_order
from cute_logger.commands.reading import last_records, plan, time_range
from cute_logger.commands.reading.follow import FollowPlan
from cute_logger.commands.reading.position import Position
from support.command import Finished, cute, cute_here
from support.printed_twins import (
    FIRST_MS,
    PLAIN,
    TOPIC,
    Twins,
    check_read,
    check_tail,
    random_read,
    tailing,
    time_of,
    without_positions,
)
from support.seeds import seeds
from support.waiting import DEADLINE_S

pytestmark = pytest.mark.slow


@pytest.fixture
def url(node) -> str:
    return node.config.http_url


@pytest.fixture
async def log(url: str) -> AsyncIterator[AsyncClient]:
    async with AsyncClient(url, timeout=DEADLINE_S) as log:
        yield log


@pytest.fixture
async def twins(log: AsyncClient) -> Twins:
    await (twins := Twins(log, Random(1))).fill()
    return twins


async def run(url: str, line: str) -> Finished:
    return await cute_here(*line.split(), "--server", url)


@pytest.mark.parametrize("seed", seeds(2))
async def test_read_prints_the_same_for_any_options(url, log, monkeypatch, seed) -> None:
    random = Random(seed)
    await Twins(log, random).fill()
    monkeypatch.setattr(time_range, "_LONG_SEARCH_BYTES", inf)  # it counts pages
    for _ in range(40):
        size = random.choice([2, 7, 10_000])
        for module in plan, last_records:
            monkeypatch.setattr(module, "PAGE_RECORDS", size)
        monkeypatch.setattr(neighbors, "WINDOWS_BYTES_MAX", random.choice([2000, 1 << 24]))
        await check_read(url, random_read(random))


async def test_bounds_of_a_topic(url, twins) -> None:
    every = await check_read(url, "")
    assert [json.loads(line)["n"] for line in every] == [*range(1, twins.count + 1)]
    assert await check_read(url, "--from 0") == every
    assert await check_read(url, "--to 0") == []
    assert await check_read(url, "--from -10 --to -3") == every[-10:-3]


async def test_json_names_the_partition_of_each_record(url, twins) -> None:
    done = await run(url, f"read {TOPIC} --key k1 -C 1 --append-time")
    for line in map(json.loads, done.stdout.splitlines()):
        [stored] = await twins.log.read(line["stream"], line["offset"], limit=1, append_time=True)
        assert (line["value"], line["append_time"]) == (stored.value.decode(), stored.append_time)


@pytest.mark.real
@pytest.mark.parametrize(
    "words", ["read --from 1", "read --to 1", "read --from 1 --current", "tail --from 1"]
)
async def test_positive_offset_needs_a_partition(url, twins, words: str) -> None:
    done = await cute(*words.split(), TOPIC, "--server", url)
    assert (done.code, done.stdout) == (1, b"")
    assert "an offset belongs to one of them: use topic@0 to topic@4" in done.stderr


async def test_export_has_the_same_order(url, twins) -> None:
    async def exported(stream: str) -> list[dict]:
        lines = map(json.loads, (await run(url, f"export {stream}")).stdout.splitlines())
        return [line | dict.fromkeys(["stream", "index", "offset"]) for line in lines]

    assert len(lines := await exported(TOPIC)) == twins.count
    assert lines == await exported(PLAIN)


@pytest.mark.parametrize("words", ["", "--from -40 --key k1"])
async def test_json_can_be_imported_whatever_its_timestamps(url, twins, words: str) -> None:
    lines = (await run(url, f"read {TOPIC} {words} --json")).stdout
    done = await cute_here("import", "copy", "--create", "--by-key", "--server", url, stdin=lines)
    assert done.code == 0, done.stderr
    assert (await run(url, "read copy")).stdout.splitlines() == await check_read(url, words)


@pytest.mark.parametrize("words", ["-C 1", "-B 2 --json --desc", "-A 1 --same level --max 5"])
async def test_context_of_a_search_is_that_of_a_plain_stream(url, twins, words: str) -> None:
    printed = []
    for name in PLAIN, TOPIC:
        await twins.log.create_index(name, "user", "value:/user")
        done = await run(url, f"search {name} user=a {words}")
        assert done.code == 0, done.stderr
        printed.append(without_positions(done.stdout))
    assert printed[0] == printed[1] != []


async def test_context_in_a_pattern_is_that_of_the_topic_or_the_named_partition(url, twins) -> None:
    expected = await check_read(url, "--level error -C 1")
    for pattern in "top*", "topic@*":
        assert (
            await run(url, f"read {pattern} --level error -C 1")
        ).stdout.splitlines() == expected
    alone = await run(url, "read topic@1 --level error -C 1")
    assert (await run(url, "read topic@1,none* --level error -C 1")).stdout == alone.stdout


@pytest.mark.parametrize("words", ["", "--reverse", "--same tenth"])
async def test_close_matches_share_their_requests(url, log, monkeypatch, words: str) -> None:
    await log.create_stream(TOPIC, partitions=4)
    for n in range(0, 1000, 2):
        values = [json.dumps({"n": each, "tenth": each % 10}) for each in (n, n + 1)]
        await log.produce(f"{TOPIC}@{n // 2 % 4}", values)
    readers, log_pages = [], NodePages.log_pages
    monkeypatch.setattr(
        NodePages, "log_pages", lambda *a, **o: readers.append(a) or log_pages(*a, **o)
    )
    done = await run(url, f"read {TOPIC} tenth=3 -C 1 {words}")
    assert done.stdout.count(b'"n"') == (100 if "--same" in words else 300)
    assert 2 < len(readers) < 40


async def test_context_within_a_large_entry(url, log, monkeypatch) -> None:
    """The entry comes in pieces, of which only the records next to the match are kept."""
    monkeypatch.setattr("cute_logger.client.models.log.ENTRY_BYTES_MAX", 2000)
    monkeypatch.setattr("cute_logger.node.requests.reads.log_pages.ENTRY_BYTES_MAX", 500)
    monkeypatch.setattr(neighbors, "WINDOWS_BYTES_MAX", 4000)
    await log.create_stream(TOPIC, partitions=20)
    values = [json.dumps({"n": n, "rest": n % 37}) for n in range(200)]
    await log.transact([TxAppend(f"{TOPIC}@{19 - n}", values[10 * n :][:10]) for n in range(20)])
    await log.produce(PLAIN, values, create=True)
    for words in "rest=9 -C 2", "rest=9 -A 1 --reverse", "-n 55", "n>3 --from -75 --to -32":
        assert await check_read(url, words)


# ---- removed records


@pytest.mark.parametrize("words", ["--from 0", f"--from {time_of(0)}", "--strict"])
async def test_gap_fails_as_on_a_plain_stream(url, twins, words: str) -> None:
    await twins.log.trim(PLAIN, 3)
    await twins.log.trim(f"{TOPIC}@0", 1)
    plain, topic = [await run(url, f"read {name} {words}") for name in (PLAIN, TOPIC)]
    assert (topic.code, topic.stdout) == (plain.code, b"")
    assert topic.code
    assert "topic@0" in topic.stderr


@pytest.mark.parametrize(
    "words", ["", "--from 0", f"--from {time_of(0)}", "--from 0 --reverse", "--from 0 -n 900"]
)
async def test_skipped_gap_leaves_the_other_partitions_whole(url, twins, words: str) -> None:
    every = (await run(url, f"read {TOPIC} {words}")).stdout.splitlines()
    removed = [each.value for each in await twins.log.read(f"{TOPIC}@1", limit=9)]
    await twins.log.trim(f"{TOPIC}@1", 9)
    done = await run(url, f"read {TOPIC} {words} --skip-gaps")
    assert done.code == 0, done.stderr
    assert done.stdout.splitlines() == [line for line in every if line not in removed]


# ---- tail


@pytest.mark.real
@pytest.mark.parametrize(
    "words",
    [
        "--json",
        "--from 0 --level error",
        "--from -7 --key k1 --json",
        "-n 9 -f",
        f"--from {time_of(30)}",
    ],
)
async def test_tail_prints_the_same(url, twins, words: str) -> None:
    await check_tail(url, twins, words)


@pytest.mark.real
@pytest.mark.parametrize("words", ["", "--key k1", f"--from {time_of(30)}"])
async def test_tail_outlasts_the_growth_of_a_plain_stream(url, log, words: str) -> None:
    twins = Twins(log, Random(1))
    for name in PLAIN, TOPIC:
        await log.create_stream(name)
    await twins.commit()
    await check_tail(url, twins, words)


@pytest.mark.real
async def test_tail_of_the_last_records_ends(url, twins) -> None:
    words = "-n", "7", "user=a", "--format", "line", "--server", url
    plain, topic = await asyncio.gather(cute("tail", PLAIN, *words), cute("tail", TOPIC, *words))
    assert len(without_positions(topic.stdout)) == 7
    assert topic == plain


@pytest.mark.real
async def test_tail_ends_if_the_topic_is_deleted(url, twins) -> None:
    async with tailing(url, TOPIC, "") as tail, asyncio.timeout(DEADLINE_S):
        await tail.lines_through(twins.count)
        await twins.log.delete_stream(TOPIC)
        await twins.log.create_stream(TOPIC, partitions=2)
        await twins.log.produce(f"{TOPIC}@1", b"of another topic")
        assert (await tail.process.stdout.read(), await tail.process.wait()) == (b"", 1)
        assert b"deleted" in await tail.process.stderr.read()


async def test_tail_of_a_list_ends_if_a_stream_is_replaced_after_its_last_records(twins) -> None:
    log = twins.log
    found = tail_global_order(log, f"{PLAIN},{TOPIC}", Position(-3), None, {}, "skip")
    assert len(await anext(found)) == 3
    await log.delete_stream(TOPIC)
    await log.produce(TOPIC, b"of another stream", create=True)
    with pytest.raises(UnknownStream):
        await anext(found)


async def test_tail_says_that_it_has_searched_only_a_part(twins) -> None:
    notes, log = [], twins.log
    read = page_reader(log, is_topic=True, skips_gaps=False)
    following = FollowPlan(read, True, {"key": "k1"}, notes.append, pages_max=1)
    for _ in range(6):
        await log.produce(f"{TOPIC}@2", Record(bytes(900_000), "other"))
    await log.produce(f"{TOPIC}@0", Record(b"last", "k1"))
    async with aclosing(following.records(log, TOPIC, Position(-10))) as found:
        assert [each.value for each in await anext(found)] == [b"last"]
    assert notes == ["topic was searched for the key only in part; `--from -10` searches all of it"]


# ---- growth during the start


async def test_tail_from_a_time_outlasts_growth_during_its_backlog(log) -> None:
    await log.produce("s", Record(b"old", timestamp=FIRST_MS), create=True)
    following = FollowPlan(log.read_pages, False, {}, print)
    async with aclosing(following.records(log, "s", Position(timestamp=FIRST_MS))) as found:
        values = [each.value for each in await anext(found)]
        await log.alter_stream("s", partitions=2)
        for name in "s@1", "s@0":
            await log.produce(name, Record(name, timestamp=FIRST_MS - 1))
        while len(values) < 3:
            values += [each.value for each in await anext(found)]
    assert values == [b"old", b"s@1", b"s@0"]


@pytest.mark.parametrize("words", ["-n 9", "--from -9 --key k1", f"--from {time_of(45)}"])
async def test_read_of_a_stream_that_has_just_grown(url, twins, monkeypatch, words: str) -> None:
    async def was_plain(*_: object) -> bool:
        return False

    monkeypatch.setattr(read_command, "is_topic", was_plain)
    assert await check_read(url, words)
