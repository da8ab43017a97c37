"""A pattern in the place of a stream's name: `cute read`, `tail`, `export` and `group commit`."""

from __future__ import annotations

import asyncio
import json
import signal

from cute_logger.client import AsyncClient, TxAppend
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
