"""A pattern instead of a stream name: `cute read`, `tail`, `export` and `group commit`."""

from __future__ import annotations

import asyncio
import json
import signal
from functools import partialmethod

import pytest

from cute_logger.client import AsyncClient, Client, TxAppend, TxCommit
from cute_logger.commands.cli.reading import global_order as order_log
from cute_logger.commands.cli.reading.read import FORMATS
from support.command import cute_here, start_cute

pytestmark = [pytest.mark.real, pytest.mark.slow]


async def written(url: str) -> list[int]:
    """Write 1 to 5 into two streams, and return the Raft indexes of the three entries."""
    async with AsyncClient([url]) as log:
        for name in ("o-a", "o-b", "other"):
            await log.create_stream(name)
        await log.produce("other", "not this")
        return [
            (await log.produce("o-b", "1", key="k")).index,
            (await log.transact([TxAppend("o-b", ["2", "3"]), TxAppend("o-a", "4")])).index,
            (await log.produce("o-a", "5", key="k")).index,
        ]


async def test_pattern_read_and_export_use_commit_order(url: str) -> None:
    indexes = await written(url)

    async def printed(*words: str) -> str:
        done = await cute_here(*words, "--server", url)
        assert done.code == 0, done.stderr
        return done.stdout.decode()

    for words, wanted in {
        "": "12345",
        "--reverse --max 3": "543",
        "-n 3": "345",
        "--from -2": "45",
        "--key k": "15",
        f"--from {indexes[1]} --to {indexes[2]}": "234",
        "--from -1h --to latest": "12345",
        "--to earliest": "",
    }.items():
        assert (await printed("read", "o-*", *words.split())).split() == [*wanted], words
    exported = await printed("export", "o-b,o-a")
    last = json.loads(exported.splitlines()[-1])
    assert (last["stream"], last["index"], last["offset"]) == ("o-a", indexes[2], 1)
    assert (await cute_here("import", "other", "--server", url, stdin=exported.encode())).code == 0
    assert (await printed("read", "other", "--from", "1")).split() == [*"12345"]
    assert "no stream matches x*" in (await cute_here("read", "x*", "--server", url)).stderr
    for position, index in (("earliest", 0), ("-1", indexes[2] - 1), ("1", 1)):
        receipt = await printed("group", "commit", "g", "@o-*", position, "--json")
        assert json.loads(receipt)["offset"] == index
    assert "@o-*" in await printed("group", "ls")


async def test_tail_shows_the_last_records_and_those_of_new_streams(url: str) -> None:
    await written(url)
    tail = await start_cute("tail", "o-*", "--from", "-2", "--server", url)
    assert tail.stdout is not None
    try:
        async with asyncio.timeout(60), AsyncClient([url]) as log:
            assert await tail.stdout.readexactly(4) == b"4\n5\n"
            await log.create_stream("o-new")
            await log.produce("o-new", "6")
            assert await tail.stdout.readline() == b"6\n"
    finally:
        tail.send_signal(signal.SIGINT)
        await tail.communicate()
    assert tail.returncode == 0


async def with_times_out_of_order(url: str) -> None:
    async with AsyncClient([url]) as log:
        for name in ("o-a", "o-b"):
            await log.create_stream(name)
        await log.produce("o-a", "now")
        await log.produce("o-b", "january", timestamp="2025-01-31T12:00:00Z")
        await log.produce("o-b", "march", timestamp="2025-03-01T12:00:00Z")
        await log.produce("o-a", "later")
        await log.produce("o-a", "older", timestamp="2024-01-01T12:00:00Z")


async def test_time_range_filters_by_record_time_regardless_of_position(
    url: str, monkeypatch
) -> None:
    await with_times_out_of_order(url)
    for words, wanted in {
        "read --to yesterday": "january march older",
        "read --from -10m": "now later",
        "read --from 2025-01-01 --to 2025-02-01": "january",
        "read --from 2025-01-01 --to yesterday -n 1": "march",
        "read --from -10m --reverse --max 1": "later",
        "read --to yesterday --max 2": "january march",
    }.items():
        done = await cute_here(*words.split(), "o-*", "--server", url)
        assert done.stdout.decode().split() == wanted.split(), words
    monkeypatch.setattr(order_log, "LATER_RECORDS_TOLD", 1)
    done = await cute_here("read", "o-*", "--to", "yesterday", "--server", url)
    assert done.stderr.count("still searching") == 1


async def test_tail_from_a_time_skips_only_existing_older_records(url: str) -> None:
    await with_times_out_of_order(url)
    tail = await start_cute("tail", "o-*", "--from", "-10m", "--server", url)
    assert tail.stdout is not None
    try:
        async with asyncio.timeout(60), AsyncClient([url]) as log:
            assert await tail.stdout.readexactly(10) == b"now\nlater\n"
            await log.produce("o-b", "new", timestamp="2025-01-31T12:00:00Z")
            assert await tail.stdout.readline() == b"new\n"
    finally:
        tail.send_signal(signal.SIGINT)
        await tail.communicate()


async def test_each_unmatched_name_or_pattern_is_reported(url: str) -> None:
    await written(url)
    for words in (["read"], ["export"], ["tail", "-n", "9"]):
        process = await start_cute(*words, "o-a,oo-b,x*", "--server", url)
        stdout, stderr = await process.communicate()
        assert len(stdout.splitlines()) == 2
        told = [line for line in stderr.decode().splitlines() if "no stream" in line]
        assert told == ["cute: no stream matches oo-b", "cute: no stream matches x*"]


async def test_single_stream_command_suggests_a_command_that_accepts_patterns(url: str) -> None:
    for words, hint in {
        "get o-* c7": "cute read 'o-*' --key c7",
        "search o-a,o-b by-key --eq c7": "cute read o-a,o-b --key KEY",
        "index create o-* by-key key": "cute stream ls 'o-*'",
        "stream info o-*": "cute stream ls 'o-*'",
        "group commit g o-* 0": "'@o-*'",
    }.items():
        done = await cute_here(*words.split(), "--server", url)
        assert (done.code, hint in done.stderr) == (2, True), done.stderr


async def test_streams_are_listed_by_a_pattern(url: str) -> None:
    await written(url)
    for pattern, names in {"o-*": ["o-a", "o-b"], "other, *b": ["o-b", "other"], "x": []}.items():
        done = await cute_here("stream", "ls", pattern, "--json", "--server", url)
        assert [each["name"] for each in json.loads(done.stdout)["streams"]] == names


async def test_global_order_commit_reports_the_group_lag(url: str) -> None:
    await written(url)
    async with AsyncClient([url]) as log:
        await log.produce("other", "moves the order on")
        done = await cute_here("group", "commit", "g", "@o-*", "-1", "--server", url)
        (position,) = (await log.group("g")).streams
        assert position.lag == 1
        assert done.stdout.endswith(b"of @o-*, lag 1 in Raft entries\n")
        receipt = await log.transact([], [TxCommit("g", "@o-*", position.offset)])
        assert receipt.commits[0].lag == 1


async def test_read_continues_after_a_gap_on_request(url: str) -> None:
    first, *_ = await written(url)
    async with AsyncClient([url]) as log:
        await log.trim("o-b", 2)
    for name, start, wanted in (("o-*", first, b"3\n4\n5\n"), ("o-b", 0, b"3\n")):
        words = "read", name, "--from", str(start), "--server", url
        stopped = await cute_here(*words)
        assert (stopped.code, "--skip-gaps" in stopped.stderr) == (1, True)
        assert (await cute_here(*words, "--skip-gaps")).stdout == wanted


@pytest.mark.parametrize("name", ["o-*", "o-a"])
async def test_export_continues_when_a_trim_overtakes_it(url: str, monkeypatch, name) -> None:
    with Client([url]) as log:
        log.create_stream("o-a")
        for number in range(4):
            log.produce("o-a", str(number))
        render = FORMATS["json"]
        monkeypatch.setitem(FORMATS, "json", lambda *some: log.trim("o-a", 3) and render(*some))
        monkeypatch.setattr(order_log, "PAGE_RECORDS", 1)
        one_by_one = partialmethod(AsyncClient.read_pages, page_records=1)
        monkeypatch.setattr(AsyncClient, "read_pages", one_by_one)
        done = await cute_here("export", name, "--skip-gaps", "--server", url)
    assert [json.loads(line)["value"] for line in done.stdout.splitlines()] == ["0", "3"]


@pytest.mark.parametrize("command", ["export", "export --current", "read", "read --csv", "count"])
async def test_missing_topic_fails_unless_a_wildcard_may_match_nothing(url, shell, command) -> None:
    await written(url)
    for streams, code in {
        "gone@*": 1,
        "o-a,gone@*": 1,
        "gone,lost": 1,
        "o-a@1,o-a@2": 1,
        "o-a@*": 0,
        "o-a,gone": 0,
        "gone*": 0,
        "gone*@*": 0,
    }.items():
        done = await shell(f"{command} {streams}")
        assert (done.code, bool(code and done.stdout)) == (code, False), (streams, done.stderr)


async def test_topic_that_only_history_has_can_be_exported(url, shell, tmp_path) -> None:
    await written(url)
    trim = "stream trim o-a --before latest --yes"
    for line in f"history copy o-a {tmp_path}", trim, "stream rm o-a --yes":
        assert (await shell(line)).code == 0
    done = await shell(f"export o-a@* --history {tmp_path}")
    assert (done.code, len(done.stdout.splitlines())) == (0, 2), done.stderr
    assert (await shell(f"export gone@* --history {tmp_path}")).code == 1
