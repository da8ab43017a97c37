"""Reads through history return what they returned before the trim, or raise Gap."""

from __future__ import annotations

import json
import tempfile
from collections.abc import AsyncIterator, Callable
from contextlib import aclosing, asynccontextmanager
from copy import deepcopy
from pathlib import Path
from random import Random
from typing import Any

import pytest

from cute_logger.client import AsyncClient, Gap, Record, TxAppend, Unavailable
from cute_logger.client.global_order.options import time_text
from cute_logger.commands.backup.location import Folder, UnreachableLocation
from cute_logger.commands.history import parquet, source
from cute_logger.commands.history.replay import merge
from cute_logger.history import AsyncHistoryClient
from support.extent import extent
from support.seeds import seeds
from support.waiting import until

from ...node.conftest import leading, node_config
from .conftest import DAY_MS, OLD_MS, Site

pytestmark = pytest.mark.slow

HEADERS = [[], [("type", "a")], [("type", "b"), ("type", "a")], [("type", b"\xff"), ("x", None)]]


@pytest.fixture
async def replay(site: Site) -> AsyncIterator[AsyncClient]:
    async with AsyncHistoryClient(site.path, site.server) as client:
        yield client


def text_of(records: list[Record]) -> str:
    return "".join(each.value.decode() for each in records)


async def printed(site: Site, *words: object) -> str:
    done = await site.cute("read", *words, "--history", site.path)
    return "".join(done.stdout.decode().split())


async def fill(site: Site, random: Random, streams: list[str]) -> None:
    """Append awkward records whose times are out of order, and copy all but the last ones."""
    for number in range(40):
        records = []
        for _ in range(random.randint(1, 6)):
            line = {"level": random.choice(["INFO", "ERROR"]), "user": random.choice([1, "Zoë"])}
            value = random.choice([json.dumps(line)] * 6 + [None, b"", b"\xff"])
            at = OLD_MS + (number // 4 + random.choice([0, 0, -3, 2])) * DAY_MS
            key, pairs = random.choice([b"", b"k", b"\xff"]), random.choice(HEADERS)
            records.append(Record(value, key, timestamp=at, header_list=pairs))
        await site.log.produce(
            streams[number % 3] if number < 3 else random.choice(streams), records, create=True
        )
        if number in (10, 22, 35):
            await site.copy(pattern="logs*")


async def trim_copied(site: Site, random: Random) -> None:
    for position in (await site.log.groups())[0].streams:
        await site.log.trim(
            position.stream, position.offset - random.choice([0, position.offset // 3])
        )


def random_options(random: Random) -> dict[str, Any]:
    choices = {
        "order": ["desc"],
        "from_time": range(OLD_MS, OLD_MS + 9 * DAY_MS, DAY_MS),
        "to_time": range(OLD_MS + 3 * DAY_MS, OLD_MS + 14 * DAY_MS, DAY_MS),
        "page_records": [3, 10],
    }
    filters = [
        {"key": "k"},
        {"key": b"\xff"},
        {"level": "error"},
        {"where": "who=1 or header:type!=a"},
    ]
    filters += [{"where": "who>0 who<=1"}, {"excludes": "ZOË", "ignore_case": True}]
    filters += [{"contains": "ZOË", "ignore_case": True}, {}, {}, {}, {}]
    chosen = {name: random.choice(some) for name, some in choices.items() if random.random() < 0.35}
    return chosen | random.choice(filters)


@pytest.mark.parametrize("seed", seeds(extent(1, 20)))
async def test_ranges_and_filters_give_what_they_gave_before_the_trim(
    site: Site, replay: AsyncClient, seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(parquet, "BUFFER_BYTES", 1)
    monkeypatch.setitem(source.PAGE, "limit", 8)
    monkeypatch.setattr(merge, "_AHEAD_BYTES", 4000)
    random = Random(seed)
    await fill(site, random, ["logs", "logs-2", "stock"])
    await site.log.create_index("logs", "who", "value:/user")
    end, last = (await site.log.stream("logs")).high_watermark, site.log.session_token
    reads = []
    for _ in range(40):
        moment = OLD_MS + random.randrange(12) * DAY_MS
        start = random.choice([{}, {"start": random.randint(-end - 9, end)}, {"timestamp": moment}])
        stop = random.choice([None, None, random.randint(0, end), time_text(moment + 3 * DAY_MS)])
        reads.append(("read_pages", "logs", random_options(random) | start | {"stop": stop}))
        start = random.choice(
            [
                {},
                {"after": random.randrange(last)},
                {"timestamp": moment},
                {"headers": {"type": "a"}},
                {"limit": 9},
            ]
        )
        stop = random.choice([None, None, random.randrange(last), time_text(moment + 3 * DAY_MS)])
        reads.append(("read_log_pages", "*", random_options(random) | start | {"until": stop}))

    async def result(client: AsyncClient, method: str, name: str, options: dict) -> list:
        pages = getattr(client, method)(name, **options)
        return [(each, each.header_list) async for page in pages for each in page.records]

    before = [await result(site.log, *each) for each in reads]
    assert sum(map(bool, before)) > 30
    await trim_copied(site, random)
    for read, expected in zip(reads, before, strict=True):
        assert await result(replay, *read) == expected, read


async def test_commands_print_what_they_printed_before_the_trim(site: Site) -> None:
    await site.log.create_stream("logs", partitions=2)
    await fill(site, random := Random(1), ["logs@0", "logs@1", "logs-2"])
    since, before_time = (time_text(OLD_MS + days * DAY_MS) for days in (2, 6))
    options = ["", "--reverse", "-n 70", "--from -50", "--from 0", "--key k --max 9"]
    options += [f"--from {since}", f"--from {since} --to {before_time}", "level=ERROR -C 1 --max 3"]
    commands = [
        ["read", name, "--json", *each.split()] for name in ("logs", "logs*") for each in options
    ]
    commands += [["read", name, "--from", "5", "--to", "30"] for name in ("logs@1", "logs*")]
    commands.append(["read", "logs", "--key", "k", "--from", "-20", "--to", "-3", "-C", "2"])
    commands.append(["export", "logs"])
    before = [await site.cute(*words) for words in commands]
    await trim_copied(site, random)
    files = {path: path.stat().st_mtime_ns for path in site.path.rglob("*")}
    for words, expected in zip(commands, before, strict=True):
        assert expected.stdout
        assert await site.cute(*words, "--history", site.path, "--strict") == expected, words
    assert {path: path.stat().st_mtime_ns for path in site.path.rglob("*")} == files


@pytest.mark.parametrize("method", ["tail", "tail_log"])
async def test_trims_overtake_a_reader_that_continues_live(
    site: Site, replay: AsyncClient, method: str
) -> None:
    await site.append(*"ab")
    await site.trim()
    async with aclosing(getattr(replay, method)("logs")) as records:
        seen = [await anext(records)]
        for pair, trims in ("cd", True), ("ef", False), ("gh", True), ("ij", False):
            await site.append(*pair)
            await (site.trim() if trims else site.copy())
            seen += [await anext(records), await anext(records)]
    assert (text_of(seen), [each.offset for each in seen]) == ("abcdefghi", [*range(9)])


async def transactions(site: Site) -> None:
    """Append entries of three streams, whose replay is "abcdeABCDE"."""
    for name in ("x", "y", "live"):
        await site.log.create_stream(name)
    for values in ("ceadb", "CEADB"):
        parts = zip(("y", "live", "x", "y", "x"), values, strict=True)
        await site.log.transact(
            [TxAppend(name, [Record(v, timestamp=OLD_MS)]) for name, v in parts]
        )
    await site.copy("--trim-older-than", "7d", pattern="x,y")


async def test_transaction_stays_together_and_cursors_resume(
    site: Site, replay: AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    await transactions(site)
    pages = [page async for page in replay.read_log_pages("*", page_records=1) if page.records]
    assert [text_of(deepcopy(page).records) for page in pages] == [
        "abcde",
        "ABCDE",
    ]
    async with AsyncClient(site.server, strict=True) as plain:
        with pytest.raises(Gap):
            await plain.read_log("*", pages[0].cursor)
    monkeypatch.setattr(merge, "ENTRY_BYTES_MAX", 0)
    monkeypatch.setattr(merge, "_AHEAD_BYTES", 0)
    pages, seen = [page async for page in replay.read_log_pages("*")], ""
    assert any(page.within for page in pages)
    for page in pages:
        seen += text_of(page.records)
        assert seen + text_of(await replay.read_log("*", page.cursor)) == "abcdeABCDE"
    assert text_of(await replay.read_log("*", order="desc")) == "EDCBAedcba"


async def test_consumer_resumes_within_a_trimmed_entry(site: Site, replay: AsyncClient) -> None:
    await transactions(site)
    await site.log.create_stream("done")
    seen = []
    for _ in range(11):
        async with replay.consume_log("x,y,live", group="view", until_empty=True) as consumer:
            async for record in consumer:
                seen.append(record)
                await consumer.transact([TxAppend("done", [b""])])
                break
    assert text_of(seen) == "abcdeABCDE"
    async with replay.consume("y", group="one", until_empty=True) as consumer:
        assert text_of([each async for each in consumer]) == "cdCD"


@pytest.mark.parametrize("fault", ["missing", "damaged", "commit", "trim"])
async def test_hole_raises_gap_unless_it_is_skipped_or_out_of_range(
    site: Site, replay: AsyncClient, fault: str
) -> None:
    for day, pair in enumerate(["ab", "cd", "ef"]):
        await site.append(*pair, at=OLD_MS + day * DAY_MS)
        if is_uncopied := (fault, day) == ("trim", 1):
            await site.log.trim("logs", 4)
        await site.trim(code=int(is_uncopied))
    await site.append("g", at=OLD_MS + 3 * DAY_MS)
    if fault == "damaged":
        site.files()[1].write_bytes(b"x")
    elif fault != "trim":
        (site.files()[1] if fault == "missing" else next(site.path.rglob("2.json"))).unlink()
    for order in ("asc", "desc"):
        for read in (replay.read_log, replay.read):
            with pytest.raises(Gap, match="offsets 2 to 3 of logs") as gap:
                await read("logs", order=order)
            assert gap.value.facts["why"] == fault.replace("commit", "missing")
        assert (gap.value.start, gap.value.end) == (2, 4)
    for name in ("logs", "log*"):
        assert (
            "--skip-gaps" in (await site.cute("read", name, "--history", site.path, code=1)).stderr
        )
        assert await printed(site, name, "--skip-gaps") == "abefg"
        assert await printed(site, name, "--skip-gaps", "--reverse") == "gfeba"
        assert await printed(site, name, "--from", time_text(OLD_MS + 2 * DAY_MS + 1)) == "g"
    assert await printed(site, "logs", "--max", 2) == "ab"
    assert await printed(site, "logs", "-n", 3) == "efg"
    assert await printed(site, "logs", "--from", 4) == "efg"
    async with aclosing(replay.tail("logs", on_gap="skip")) as records:
        assert text_of([await anext(records) for _ in range(5)]) == "abefg"


async def test_expiry_is_told_from_loss(site: Site, replay: AsyncClient) -> None:
    await site.append("a")
    await site.log.produce("logs", "b")
    await site.append("c")
    await site.log.produce("logs", "d")
    await site.copy()
    await site.cute("history", "expire", site.path, "*", "--older-than", "30d")
    assert text_of(await replay.read("logs")) == "abcd"  # the nodes still have them
    await site.log.trim("logs", 4)
    await site.cute("history", "expire", site.path, "*", "--older-than", "30d")
    with pytest.raises(Gap, match="expired") as gap:
        await replay.read("logs")
    assert (gap.value.start, gap.value.end, gap.value.facts["why"]) == (0, 1, "expired")
    for name in ("logs", "log*"):
        assert await printed(site, name, "--skip-gaps") == "bd"
        assert await printed(site, name, "--from", "-1d") == "bd"


async def test_location_that_returns_is_read_again(
    site: Site, replay: AsyncClient, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    def refuse(*_: object) -> None:
        raise UnreachableLocation("down")

    for value in "abcd":
        await site.append(value)
        await site.trim()
    (scratch := tmp_path / "scratch").mkdir()
    monkeypatch.setattr(tempfile, "tempdir", str(scratch))
    site.path.rename(tmp_path / "volume")
    with pytest.raises(Gap, match="no such history"):
        await replay.read_log("logs")
    (tmp_path / "volume").rename(site.path)
    pages = replay.read_log_pages("logs", page_records=1)
    seen = (await anext(pages)).records
    with monkeypatch.context() as patch:
        patch.setattr(Folder, "parts", refuse)
        with pytest.raises(Unavailable):
            await anext(pages)
    assert text_of(seen + [each async for page in pages for each in page.records]) == "abcd"
    await replay.close()
    assert not [*scratch.iterdir()]


@asynccontextmanager
async def restored(site: Site, folder: Path) -> AsyncIterator[Site]:
    config = node_config(folder)
    member = ("--id", "n1", "--cluster", f"n1=127.0.0.1:{config.raft[1]}")
    await site.cute("backup", "restore", folder.parent / "backups", "--data", config.data, *member)
    async with leading(config), AsyncClient(config.http_url) as log:
        yield Site(log, config.http_url, site.path)


async def test_records_that_a_restore_lost_are_not_replayed(site: Site, tmp_path: Path) -> None:
    await site.append(*"ab")
    await site.trim()
    await site.append("c")
    await site.cute("backup", "create", tmp_path / "backups")
    await site.append(*"XY")
    await site.trim()
    async with restored(site, tmp_path / "first") as new:
        await new.append(*"def")
        assert await printed(new, "logs") == await printed(new, "*") == "abcdef"
        await new.trim("--new-generation")
        assert await printed(new, "logs") == await printed(new, "*") == "abcdef"
    assert await printed(site, "logs") == "abcXY"
    async with restored(site, tmp_path / "second") as new:
        await new.append(*"12")
        await new.log.trim("logs", 4)  # the location has other records at this offset
        await new.cute("read", "logs", "--history", site.path, code=1)


async def test_restore_that_leaves_nothing_to_compare(site: Site, tmp_path: Path) -> None:
    await site.append(*"ab")
    await site.trim()
    await site.cute("backup", "create", tmp_path / "backups")
    await site.append("X")
    await site.trim()
    async with restored(site, tmp_path / "first") as new:
        await new.append(*"cd")
        await new.trim("--new-generation")
        assert await printed(new, "logs") == await printed(new, "*") == "abcd"


async def test_recreated_stream_does_not_inherit_history(
    site: Site, replay: AsyncClient, caplog
) -> None:
    await site.append(*"XY")
    await site.copy()
    await site.log.delete_stream("logs")
    await site.append(*"ab")
    assert text_of(await replay.read_log("logs")) == "ab"
    assert "omits deleted streams (logs)" in caplog.text
    await site.log.trim("logs", 1)
    with pytest.raises(Gap, match="offsets 0 to 0"):
        await replay.read("logs")


async def test_stream_that_was_deleted_once_empty_is_replayed(site: Site) -> None:
    await site.append(*"ab")
    await site.trim()
    await site.log.delete_stream("logs")
    await site.append("c")
    await site.trim("--new-generation")
    assert (await printed(site, "*"), await printed(site, "logs")) == ("abc", "c")


async def test_trim_of_a_restored_stream_never_skips_records(
    site: Site, replay: AsyncClient, tmp_path: Path
) -> None:
    await site.append(*"ab")
    await site.copy()
    await site.cute("backup", "create", tmp_path / "backups")
    await site.log.delete_stream("logs")
    cursor = (await replay.read_log_page("logs")).cursor
    await site.cute("backup", "restore-stream", tmp_path / "backups", "logs")
    await site.append("c")
    await site.trim()
    with pytest.raises(Gap, match="start over"):
        await replay.read_log("logs", cursor)
    assert await printed(site, "logs") == await printed(site, "*") == "abc"


async def test_compaction_is_no_hole(start_node: Callable, tmp_path: Path) -> None:
    url = (await start_node(compaction_period=50, retention_period=50)).config.http_url
    async with AsyncHistoryClient(tmp_path, url) as log, AsyncClient(url, strict=True) as plain:
        site = Site(log, url, tmp_path)
        await log.create_stream("logs", {"cleanup.policy": "compact", "max.compaction.lag.ms": 50})
        await site.append(*"abc")

        async def is_compacted() -> bool:
            return text_of(await plain.read("logs", 0) + await plain.read_log("logs")) == "cc"

        await until(is_compacted, "the compaction", 60)
        for read in (log.read, log.read_log, plain.read, plain.read_log):
            assert text_of(await read("logs") + await read("logs", order="desc")) == "cc"
        await site.copy()
        await log.alter_stream("logs", {"cleanup.policy": "delete"})
        await site.trim()
        assert (await site.start(), await printed(site, "logs")) == (3, "c")


async def test_type_mismatches_in_trimmed_records_are_reported(
    site: Site, replay: AsyncClient, caplog: pytest.LogCaptureFixture
) -> None:
    values = ['{"n": "7"}', '{"n": 8}', '{"n": 9}']
    await site.log.produce("logs", [Record(each, timestamp=OLD_MS) for each in values], create=True)
    await site.copy(pattern="logs*")
    await site.log.trim("logs", 3)
    for read, name in ((replay.read, "logs"), (replay.read_log, "logs*")):
        assert not await read(name, where='n="8"')
        assert f'in {name}, n="8" skipped values that are not stored as text' in caplog.text
        assert text_of(await read(name, where="n>5", excludes=["8", "9"])) == values[0]


@pytest.mark.parametrize("trimmed", [1, 3, 5])
async def test_end_in_time_omits_no_older_record(
    site: Site, replay: AsyncClient, trimmed: int
) -> None:
    for number, ms in enumerate([0, 9, 1, 9, 2, 9]):
        await site.log.produce("logs", Record(str(number), timestamp=OLD_MS + ms), create=True)
    await site.copy(pattern="logs*")
    await site.log.trim("logs", trimmed)
    for read, name in ((replay.read, "logs"), (replay.read_log, "logs*")):
        assert [each.offset for each in await read(name, until=str(OLD_MS + 5))] == [0, 2, 4]
