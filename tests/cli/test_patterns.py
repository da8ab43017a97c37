"""A pattern in the place of a stream's name: `cute read`, `tail`, `export` and `group commit`."""

from __future__ import annotations

import asyncio
import json
import signal

from cute_logger.client import AsyncClient, TxAppend
from cute_logger.node.cli.order import log as order_log
from support.command import cute_here, start_cute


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


async def test_read_and_export_take_the_streams_in_the_order_of_their_commits(url: str) -> None:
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


async def test_a_time_chooses_records_by_theirs_wherever_they_are(url: str, monkeypatch) -> None:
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
    assert done.stderr.count("the search goes on") == 1


async def test_a_tail_from_a_time_leaves_out_only_what_was_there_and_is_older(url: str) -> None:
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
