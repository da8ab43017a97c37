"""Producing lines to a real three-node cluster, and reading them back."""

from __future__ import annotations

import asyncio
import base64
import json
import random
import signal
from functools import partial
from pathlib import Path

import pytest

from cute_logger.client import AsyncClient
from cute_logger.testing.cluster import ProcessCluster
from support.command import cute, cute_here, start_cute

pytestmark = pytest.mark.real


async def test_arbitrary_bytes_round_trip(url: str) -> None:
    content = random.Random(1).randbytes(300_000) + b"\n"
    await cute_here("stream", "create", "s", "--server", url)
    produced = await cute("produce", "s", "--json", "--server", url, stdin=content)
    linear = ("--consistency", "linearizable", "--server", url)
    values = await cute_here("read", "s", *linear)
    shapes = await cute_here("read", "s", "--json", *linear)

    count = content.count(b"\n")
    assert json.loads(produced.stdout) == {
        "stream": "s",
        "count": count,
        "first_offset": 0,
        "last_offset": count - 1,
    }
    assert values.stdout == content
    records = [json.loads(line) for line in shapes.stdout.splitlines()]
    assert [record["offset"] for record in records] == list(range(count))
    assert b"".join(_value(record) + b"\n" for record in records) == content


async def test_ranges_keys_and_times_choose_what_is_read(url: str) -> None:
    await cute_here("stream", "create", "s", "--server", url)
    lines = b"".join(b"%s:%d\n" % (b"ab"[i % 2 : i % 2 + 1], i) for i in range(20))
    await cute_here("produce", "s", "--key-sep", ":", "--server", url, stdin=lines)

    async def read(*arguments: str, stream: str = "s") -> list[int]:
        done = await cute_here("read", stream, *arguments, "--server", url)
        assert done.code == 0, done.stderr
        return [int(line) for line in done.stdout.splitlines()]

    assert await read("--from", "-3") == [17, 18, 19]
    assert await read("--from", "3", "--to", "6") == [3, 4, 5]
    assert await read("--from", "3", "--max", "2") == [3, 4]
    assert await read("--to", "-18") == [0, 1]
    assert await read("--key", "b", "--max", "3") == [1, 3, 5]
    assert await read("--from", "2001-01-01T00:00:00Z") == list(range(20))
    assert await read("--from", "2999-01-01T00:00:00Z") == []
    assert await read("--to", "2001-01-01T00:00:00Z") == []
    assert await read("--max", "0") == []
    assert await read("--reverse", "--max", "3") == [19, 18, 17]
    assert await read("--reverse", "--from", "3", "--to", "6") == [5, 4, 3]
    assert await read("--reverse", "--key", "b", "--to", "6") == [5, 3, 1]
    assert await read("--reverse", "--from", "-2") == [19, 18]
    assert await read("--last", "3") == [17, 18, 19]
    assert await read("--last", "3", "--key", "b", "--to", "16") == [11, 13, 15]
    assert await read("--last", "3", "--max", "1") == [17]
    assert await read("--last", "3", "--reverse") == [19, 18, 17]
    assert await read("--last", "30") == list(range(20))
    assert await read("--last", "1", "--key", "nobody") == []
    assert await read("--last", "1", "--to", "0") == []
    tailed = await cute("tail", "s", "-n", "2", "--key", "a", "--server", url)
    assert (tailed.code, tailed.stdout) == (0, b"16\n18\n")
    tail = await start_cute("tail", "s", "-n", "2", "-f", "--key", "a", "--server", url)
    assert tail.stdout is not None
    async with asyncio.timeout(60):
        assert [await tail.stdout.readline() for _ in range(2)] == [b"16\n", b"18\n"]
        await cute_here("produce", "s", "--key-sep", ":", "--server", url, stdin=b"a:20\n")
        assert await tail.stdout.readline() == b"20\n"
        tail.send_signal(signal.SIGINT)
        assert await tail.wait() == 0

    days = ("2026-01-03", "2026-01-02", "2025-01-01", "2026-01-02")
    await cute_here("stream", "create", "s2", "--server", url)
    for number, day in enumerate(days):
        line = json.dumps({"value": str(number), "timestamp": f"{day}T12:00:00Z"}).encode()
        done = await cute_here("import", "s2", "--server", url, stdin=line)
        assert done.code == 0, done.stderr
    imported = partial(read, stream="s2")
    second, third = "2026-01-02T00:00:00Z", "2026-01-03T00:00:00Z"
    assert await imported("--from", second, "--to", third) == [1, 3]
    assert await imported("--from", second) == [0, 1, 3]
    assert await imported("--to", second) == [2]
    assert await imported("--to", third, "--last", "2") == [2, 3]
    assert await imported("--from", second, "--reverse", "--max", "2") == [3, 1]


async def test_a_tail_follows_what_is_produced_meanwhile(url: str) -> None:
    await cute_here("stream", "create", "s", "--server", url)
    tail = await start_cute("tail", "s", "--server", url)
    assert tail.stdout is not None
    async with asyncio.timeout(60):
        for i in range(3):
            await cute("produce", "s", "--server", url, stdin=b"%d\n" % i)
            assert await tail.stdout.readline() == b"%d\n" % i
        tail.send_signal(signal.SIGINT)
        assert await tail.wait() == 0


async def test_a_stream_is_listed_shown_and_removed(url: str) -> None:
    server = ("--server", url)
    setting = ("--config", "max.message.bytes=64KiB")
    created = await cute_here("stream", "create", "s", *setting, "--json", *server)
    assert json.loads(created.stdout)["config"]["max.message.bytes"] == 65_536
    assert (await cute_here("stream", "create", "s", *setting, *server)).code == 0
    assert (await cute_here("stream", "create", "s", *server)).code == 1
    assert (await cute_here("stream", "ls", *server)).stdout.split(b"\t")[0] == b"s"
    assert (await cute_here("stream", "rm", "s", *server)).code == 0
    assert (await cute_here("stream", "info", "s", *server)).code == 1
    assert (await cute_here("read", "s", *server)).code == 1


async def test_info_of_a_topic_sums_all_partitions(url: str) -> None:
    async with AsyncClient(url) as log:
        await log.create_stream("s", partitions=3)
        await log.create_stream("other")
        for name in ("s", "s@2", "s@2", "other"):
            await log.produce(name, b"v")
        size = sum(each.bytes for each in await log.streams() if each.name.startswith("s"))
    shown = (await cute_here("stream", "info", "s", "--server", url)).stdout.decode()
    facts = dict(line.split("\t") for line in shown.splitlines())
    assert (facts["records"], facts["bytes"], "high_watermark" in facts) == ("3", str(size), False)
    assert (await cute_here("stream", "rm", "s", "--server", url)).code == 0


@pytest.mark.slow
async def test_leader_kill_during_produce_loses_and_duplicates_no_lines(tmp_path: Path) -> None:
    async with ProcessCluster.running(tmp_path) as nodes, AsyncClient(nodes.urls) as log:
        leader = await nodes.leader()
        await log.create_stream("s")
        async with log.producer("s", batch_bytes=2000, linger_ms=1) as producer:
            futures = []
            for i in range(30_000):
                if i == 10_000:
                    await futures[5_000]
                    nodes.kill(leader)
                futures.append(await producer.send(b"%d" % i))
        assert [future.result() for future in futures] == list(range(30_000))
        values = [r.value async for r in log.read_iter("s", consistency="linearizable")]
    assert values == [b"%d" % i for i in range(30_000)]


def _value(record: dict[str, str]) -> bytes:
    if "value_b64" in record:
        return base64.b64decode(record["value_b64"])
    return record["value"].encode()
