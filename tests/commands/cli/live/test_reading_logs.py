"""Filters, surrounding lines, `--format line` and `cute count` in the shell."""

from __future__ import annotations

import asyncio
import json
import re
import shlex
import subprocess
import sys
import time
from collections.abc import AsyncIterator, Iterator
from contextlib import aclosing
from random import Random

import pytest

from cute_logger.client import AsyncClient, Gap, Record, TxAppend, UnknownStream
from cute_logger.client.errors import ClusterUnreachable
from cute_logger.commands.cli.reading.line_format import as_lines
from cute_logger.commands.reading.follow import FollowPlan
from cute_logger.commands.reading.pages import Found
from cute_logger.commands.reading.position import Position
from cute_logger.replication.levels import NEWEST_LEVEL
from cute_logger.testing.cluster import CUTE
from support.command import Finished, cute, cute_here, start_cute
from support.extent import extent
from support.terminal import seen

NOON = 1_769_860_800_000
COUNT = 60


@pytest.fixture(autouse=True)
def in_utc() -> Iterator[None]:
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("TZ", "UTC")
        patch.setenv("TERM", "xterm")
        patch.delenv("NO_COLOR", raising=False)
        time.tzset()
        yield
    time.tzset()


def line(number: int, first_ms: int) -> Record:
    level = "ERROR" if number % 10 == 7 else "warn" if number == 58 else "INFO"
    fields = {"level": level, "service": ("shop", "mail", "pay")[number % 3], "message": "hello"}
    fields |= {"n": number} | ({"trace_id": "4bf9"} if number in (20, 24, 50) else {})
    return Record(json.dumps(fields), timestamp=first_ms + 5000 * number)


class Shell:
    def __init__(self, url: str, log: AsyncClient, first_ms: int) -> None:
        self.url, self.log, self.first_ms = url, log, first_ms

    async def run(self, command: str) -> Finished:
        return await cute_here(*shlex.split(command), "--server", self.url)

    async def numbers(self, command: str) -> str:
        done = await self.run(command)
        assert done.code == 0, done.stderr
        lines = done.stdout.decode().splitlines()
        return " ".join(each if each == "--" else str(json.loads(each)["n"]) for each in lines)


@pytest.fixture
async def shell(node) -> AsyncIterator[Shell]:
    await node.until(lambda: node.replica.status.cluster().feature_level == NEWEST_LEVEL)
    first_ms = (int(time.time()) // 60 - 10) * 60_000
    async with AsyncClient(node.config.http_url) as log:
        await log.produce("logs", [line(n, first_ms) for n in range(COUNT)], create=True)
        yield Shell(node.config.http_url, log, first_ms)


def span(first: int, last: int) -> str:
    return " ".join(map(str, range(first, last + 1)))


@pytest.mark.real
async def test_the_manuals_four_commands_work_without_indexes(shell: Shell) -> None:
    done = await shell.run("read logs level=ERROR service!=mail --from -1h --format line")
    assert [each[24:] for each in done.stdout.decode().splitlines()] == [
        f"ERROR {service} hello  n={n}"
        for n, service in ((17, "pay"), (27, "shop"), (47, "pay"), (57, "shop"))
    ]
    assert done.stderr == 'cute: scanning for the fields "level", "service"\n'

    assert (
        await shell.numbers("search logs trace_id=4bf9 -C 5") == f"{span(15, 29)} -- {span(45, 55)}"
    )

    done = await shell.run("count logs service=shop --from -1h --step 1m --by level")
    rows = [each.split("\t") for each in done.stdout.decode().splitlines()]
    assert rows[0][0] == time.strftime(
        "%Y-%m-%dT%H:%M:00+00:00", time.gmtime(shell.first_ms / 1000)
    )
    assert " ".join(f"{level}:{count}" for _, level, count in rows) == (
        "INFO:4 INFO:4 INFO:3 ERROR:1 INFO:4 INFO:3 ERROR:1"
    )

    tail = await start_cute("tail", "logs", "--level", "warning", "--server", shell.url)
    try:
        async with asyncio.timeout(60):
            for number in (7, 17, 27, 37, 47, 57, 58, 67):
                assert json.loads(await tail.stdout.readline())["n"] == number
                if number == 58:
                    await shell.log.produce("logs", [line(n, NOON) for n in range(COUNT, 70)])
    finally:
        tail.kill()
        await tail.wait()


async def test_every_command_takes_the_same_filter(shell: Shell) -> None:
    await shell.log.create_stream("topic", partitions=2)
    await shell.log.transact(
        [TxAppend(f"topic@{n % 2}", [line(n, shell.first_ms)]) for n in range(COUNT)]
    )
    await shell.log.create_index("topic", "service", "value:/service")
    for words, wanted in {
        "service=pay level!=INFO or n=1": "1 17 47",
        "service=mail --level warning": "7 37 58",
        "--contains 4BF9 -i": "20 24 50",
        "n=1 --text or message='no such' or /trace_id=4bf9": "20 24 50",
    }.items():
        for stream in ("logs", "topic", "'log*'"):
            for command in ("read", "search --all-partitions"):
                assert await shell.numbers(f"{command} {stream} {words}") == wanted
            assert (await shell.run(f"count {stream} {words}")).stdout == b"3\n"


async def test_search_tells_a_misspelt_name_from_a_missing_value(shell: Shell) -> None:
    done = await shell.run("search logs trace_id=none")
    assert (done.code, done.stderr.splitlines()[1]) == (
        0,
        'no record has "none" in value:/trace_id',
    )
    done = await shell.run("search logs traceid=4bf9")
    assert (done.code, "none of these records has such a field" in done.stderr) == (1, True)
    assert (await shell.run("search logs trace_id --eq 4bf9 --from -1h")).code == 1
    assert (
        "none of these records has the field lvl" in (await shell.run("count logs --by lvl")).stderr
    )
    assert "write --by service" in (await shell.run("count logs --by servce")).stderr
    for command in ("read", "count"):
        assert (
            "--level err matches"
            in (await shell.run(f"{command} logs level=err service=none")).stderr
        )
    await shell.log.create_index("logs", "trace", "value:/trace_id")
    done = await shell.run("search logs trace_id=4bf9 service=pay")
    assert done.stderr == 'cute: scanning for the field "service"\n'


async def test_surrounding_lines(shell: Shell) -> None:
    for words, wanted in {
        "read logs n=0,59 -C 2": "0 1 2 -- 57 58 59",
        "read logs n=5,8,12 -B 2": "3 4 5 6 7 8 -- 10 11 12",
        "read logs n=5,6,9 -C 0": "5 6 -- 9",
        "read logs n=5,30 -C 2 -A 1 --max 1": "3 4 5 6",
        "read logs n=5,7,30 -A 1 --reverse": "31 30 -- 8 7 6 5",
        "read 'log*' n=5,30 -B 1 -n 1": "29 30",
        "search logs n=9,10,15 -C 1 --same service": "6 9 12 -- 7 10 13 -- 15 18",
        "search logs n=24 -C 3 --same trace_id": "20 24 50",
    }.items():
        assert await shell.numbers(words) == wanted, words
    done = await shell.run("read logs n=5,30 -A 1 --json")
    assert [json.loads(each)["offset"] for each in done.stdout.splitlines()] == [5, 6, 30, 31]
    assert "has no field nope" in (await shell.run("read logs n=5 -C 1 --same nope")).stderr
    await shell.log.trim("logs", 4)
    assert await shell.numbers("read logs n=5 -B 3") == "4 5"


async def test_surrounding_lines_are_those_of_grep(shell: Shell) -> None:
    random = Random(1)
    for _ in range(extent(4, 100)):
        hits, before, after = random.sample(range(COUNT), 6), *random.choices(range(5), k=2)
        shown = sorted(
            {n for hit in hits for n in range(hit - before, hit + after + 1)} & {*range(COUNT)}
        )
        wanted = " ".join(f"-- {n}" if n - 1 not in shown else str(n) for n in shown)[3:].split()
        words = f"read logs n={','.join(map(str, hits))} -B {before} -A {after}"
        assert (await shell.numbers(words)).split() == wanted
        assert (await shell.numbers(f"{words} --reverse")).split() == wanted[::-1]


async def test_surrounding_lines_come_from_the_matchs_partition(shell: Shell) -> None:
    await shell.log.create_stream("topic", partitions=2)
    for number, name in enumerate(["topic", "topic@1"]):
        await shell.log.produce(name, [line(n, NOON) for n in range(number, COUNT, 2)])
    for command in ("read topic", "search topic --all-partitions", "read 'top*'"):
        assert await shell.numbers(f"{command} n=10,11 -C 1") == "8 10 12 -- 9 11 13"
        done = await shell.run(f"{command} n=11 -B 1 --json")
        assert [json.loads(each)["stream"] for each in done.stdout.splitlines()] == ["topic@1"] * 2


@pytest.mark.parametrize("value", ["x" * 5000, "\ud800"], ids=["long", "surrogate"])
async def test_value_that_no_filter_can_hold_does_not_end_a_read(shell: Shell, value) -> None:
    lines = [{"n": 0, "m": value}, {"n": 1}, {"n": 2, "m": "a"}, {"n": 3}, {"n": 4, "m": "a"}]
    await shell.log.produce("odd", [json.dumps(each) for each in lines], create=True)
    assert await shell.numbers("read odd n=0,2 -A 1 --same m") == "0 1 -- 2 4"
    assert "--same is ignored" in (await shell.run("read odd n=0 -A 1 --same m")).stderr


async def test_invalid_arguments_are_usage_errors() -> None:
    for words in (
        *("read s timeout", "read s a=1 or", "read s and", "read s a>=b", "read s --same service"),
        *("read s --level loud", "count s --step 5", "count s --from 10", "search s --from -1h"),
    ):
        assert (await cute_here(*words.split())).code == 2, words


@pytest.mark.parametrize(
    ("value", "shown"),
    [
        (
            '{"time": "2026-01-31T12:00:05.123Z", "customer": "alice", "message": "no pears left",'
            ' "service": "shop", "level": "ERROR"}',
            "ERROR shop no pears left  customer=alice",
        ),
        (
            '{"msg": "m", "level": 30, "ts": 1, "a b": "c d", "id": "7", "x": 1.50, "o": [{}]}',
            '30 m  ts=1 "a b"="c d" id="7" x=1.50 o=[{}]',
        ),
        (
            r'{"message": "a\r\nb\n", "exception.stacktrace": "Error\n\tat x\n", "sql": "c\nd"}',
            "a\n    b\n    sql:\n      c\n      d\n    Error\n    \tat x",
        ),
        (
            r'{"level": "\u001b[2J", "service": "a\nb", "msg": "\u009b\r\u202e", "\u0007": "\r"}',
            r"\u001b[2J a\nb \u009b\r\u202e  \u0007=" + r'"\r"',
        ),
        ('{"a": [1,\n2]}', r" a=[1,\n2]"),
        (b'{"message": "\\ud800 \xff", "x": NaN}', r"\ud800 \udcff  x=NaN"),
        (b"plain \x1b[1m \xff\nnext", "plain \\u001b[1m \\xff\n    next"),
        ("[1, 2]", "[1, 2]"),
        ("{}", "{}"),
        (None, "(tombstone)"),
    ],
)
def test_a_line_shows_its_parts_and_no_control_characters(value, shown: str) -> None:
    record = Record(value.encode() if isinstance(value, str) else value, timestamp=NOON + 5123)
    assert as_lines([record]).decode() == f"2026-01-31 12:00:05.123 {shown}\n"


def test_a_line_shows_a_patterns_stream_and_any_time() -> None:
    record = Record(b"a", timestamp=2**62, stream="logs-eu")
    assert as_lines([record]).decode() == f"{2**62} ms [logs-eu] a\n"


@pytest.mark.real
async def test_a_terminal_gets_colors_and_bars_but_no_orders(shell: Shell, monkeypatch) -> None:
    monkeypatch.setenv("COLUMNS", "70")
    levels = [(0, "INFO")] * 1000 + [(0, "ERROR"), (2, "\x1b[2J"), (40, "INFO")]
    records = [Record(json.dumps({"level": e}), timestamp=NOON + 60_000 * m) for m, e in levels]
    await shell.log.produce("t", records, create=True)

    async def shown(words: str) -> str:
        return await asyncio.to_thread(seen, *words.split(), "--server", shell.url)

    text = await shown("read t level!=INFO --format line")
    assert "\x1b[31mERROR\x1b[0m" in text
    assert "\x1b[2J" not in text
    text = await shown("count t --step 1m --by level")
    assert "\x1b[31m█\x1b[0m" in text
    assert re.sub(r"\x1b\[[0-9;]*m", "", text).splitlines() == [
        r"time                 count  ERROR   INFO  \u001b[2J",
        "2026-01-31 12:00:00  1,001      1  1,000          0  " + "█" * 16,
        "2026-01-31 12:01:00      0      0      0          0",
        "2026-01-31 12:02:00      1      0      0          1  █",
        "(37 empty)",
        "2026-01-31 12:40:00      1      0      1          0  █",
    ]


async def test_count_prints_json(shell: Shell) -> None:
    done = await shell.run("count logs --by trace_id --json")
    assert json.loads(done.stdout) == [{"count": 57}, {"value": "4bf9", "count": 3}]
    assert (await shell.run("count logs --by trace_id")).stdout == b"-\t57\n4bf9\t3\n"
    await shell.log.produce("far", Record("a copy", timestamp=10**18, offset=0), create=True)
    assert (await shell.run("count far --step 1s")).stdout == b"%dms\t1\n" % 10**18


async def test_read_from_a_time_does_not_fetch_what_follows_a_stray_line(
    shell, monkeypatch
) -> None:
    await shell.log.produce("s", [line(0, 2_085_978_496_000)], create=True)
    for _ in range(4):
        await shell.log.produce("s", [Record(b"old", timestamp=NOON)] * 10_000)
    await shell.log.produce("s", [line(1, shell.first_ms)])
    fetched, read_page = [], AsyncClient._page

    async def counted(*args, **options):
        fetched.extend((page := await read_page(*args, **options)).records)
        return page

    monkeypatch.setattr(AsyncClient, "_page", counted)
    assert await shell.numbers("read s --from -1h") == "0 1"
    assert len(fetched) == 10_002


async def recreate(log: AsyncClient, stream: str, records: list[Record]) -> None:
    await log.delete_stream(stream)
    await log.produce(stream, records, create=True)


async def test_read_from_a_time_does_not_continue_in_another_stream(shell, monkeypatch) -> None:
    old = [Record(b"old", timestamp=NOON)] * 9_999
    await shell.log.produce("s", [line(0, shell.first_ms), *old], create=True)
    await shell.log.produce("s", [line(1, shell.first_ms)])
    read_page = AsyncClient._page

    async def then_replaced(client, *args, **options):
        if len((page := await read_page(client, *args, **options)).records) > len(old):
            await recreate(client, "s", [*old, old[0]])
            await client.produce("s", [line(2, shell.first_ms)])
        return page

    monkeypatch.setattr(AsyncClient, "_page", then_replaced)
    done = await shell.run("read s --from -1h")
    assert (done.code, len(done.stdout.splitlines())) == (1, 1), done.stderr
    assert "deleted" in done.stderr


def tail_since(log: AsyncClient, since: int, read=None) -> Found:
    following = FollowPlan(read or log.read_pages, False, {}, print)
    return following.records(log, "logs", Position(timestamp=since))


async def test_tail_from_a_time_does_not_continue_in_another_stream(shell: Shell) -> None:
    found = tail_since(shell.log, shell.first_ms)
    assert len(await anext(found)) == COUNT
    await recreate(shell.log, "logs", [line(n, shell.first_ms) for n in range(COUNT + 1)])
    with pytest.raises(UnknownStream):
        await anext(found)


async def test_tail_from_a_time_outlasts_an_outage_and_reports_a_gap(shell: Shell) -> None:
    log = shell.log
    await log.produce("logs", line(-1, NOON))

    async def fails(*_, **__):
        await log.produce("logs", line(-2, NOON))
        raise ClusterUnreachable("no node responds")
        yield

    numbers = []
    async with aclosing(tail_since(log, shell.first_ms + 5000 * (COUNT - 1), fails)) as found:
        while len(numbers) < 2:
            numbers += [each.json()["n"] for each in await anext(found)]
    assert numbers == [COUNT - 1, -2]

    async def after_a_trim(*args, **options):
        await log.trim("logs", 5)
        async for page in log.read_pages(*args, **options):
            yield page

    with pytest.raises(Gap):
        await anext(tail_since(log, shell.first_ms, after_a_trim))


@pytest.mark.real
async def test_commands_compare_numbers_and_exclude_a_text(shell: Shell) -> None:
    await shell.log.create_index("logs", "n", "value:/n")
    for command in ("read logs", "read 'log*'", "search logs", "search 'log*'"):
        assert await shell.numbers(f"{command} 'n>57'") == "58 59", command
        assert await shell.numbers(f"{command} 'n>=50' 'n<54' --excludes PAY -i") == "51 52", (
            command
        )
    done = await cute(
        "tail", "logs", "n<57", "--excludes", "INFO", "-n", "1", "--server", shell.url
    )
    assert json.loads(done.stdout)["n"] == 47
    assert await shell.numbers("search logs --excludes INFO --max 2") == "7 17"
    assert await shell.numbers("search logs n --ge 55 --excludes INFO") == "57 58"
    assert await shell.numbers("read logs --excludes INFO --from -2") == "57 58"
    assert await shell.numbers("read logs 'n<2' service=mail --text") == "1"
    # Like every filter, the exclusion selects the matches, and not the lines around them.
    assert await shell.numbers("read logs 'n<10' --excludes INFO -C 1") == "6 7 8"
    done = await shell.run("count logs 'n<30' --excludes INFO --by service")
    assert sorted(done.stdout.split(b"\n")) == [b"", b"mail\t1", b"pay\t1", b"shop\t1"]


async def test_mistakes_with_comparisons_and_exclusions_are_explained(shell: Shell) -> None:
    for command, code, said in (
        ("read logs 'n>2s'", 2, "without quotes or a unit"),
        ("search logs 'n>5' --eq 1", 2, "--eq requires a single INDEX"),
        ("search logs 'n>99' --excludes a", 0, 'a number > 99 in value:/n, without the text "a"'),
        ("search logs 'millis>5'", 1, "none of these records has such a field"),
        ("count logs 'trace_id>0' 'service>0'", 0, "only numbers can be compared"),
        ("search logs 'n>99' --excludes a --excludes b", 0, '"a", without the text "b"'),
        ("count logs --excludes ''", 2, "would exclude every record"),
        ("count logs --excludes 'mail|pay'", 0, "the excluded text is literal"),
    ):
        done = await shell.run(command)
        assert (done.code, said in " ".join(done.stderr.split())) == (code, True), done.stderr


@pytest.mark.real
@pytest.mark.skipif(sys.platform != "linux", reason="other systems do not name stdout's file")
@pytest.mark.parametrize(("command", "term"), [("count", "n>2000"), ("search", "n>=-0.5")])
def test_comparison_that_the_shell_took_for_a_redirection(
    tmp_path, command: str, term: str
) -> None:
    typed = f"{shlex.join(CUTE)} {command} logs {term} --server 127.0.0.1:1"
    done = subprocess.run(["sh", "-c", typed], cwd=tmp_path, capture_output=True, check=False)
    assert (done.returncode, f"Quote a comparison: '{term}'" in done.stderr.decode()) == (2, True)
