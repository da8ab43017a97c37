"""The leader's time of each append, on a stream that was written one record at a time."""

from __future__ import annotations

import asyncio
import json
from contextlib import aclosing

import pytest

from cute_logger.client import AsyncClient
from cute_logger.node.http.handlers import reads
from cute_logger.node.requests.reads.append_times import add_append_times
from support.command import cute, cute_here

BACKDATED = 1_500_000_000_000
COUNT = 200
PATH = "/v1/streams/audit/records"


@pytest.fixture
async def log(node):
    await node.create("audit")
    async with AsyncClient(node.config.http_url) as log:
        yield log


async def append_singly(log: AsyncClient, count: int) -> list[int]:
    """Append records, every other one backdated, and return the times of their receipts."""
    times = []
    for number in range(count):
        timestamp = BACKDATED if number % 2 else None
        receipt = await log.produce("audit", f"v{number}", key=str(number % 3), timestamp=timestamp)
        times.append(receipt.timestamp)
        await asyncio.sleep(0.001)
    return times


async def test_every_kind_of_read_returns_the_times_of_the_receipts(node, log) -> None:
    times = await append_singly(log, COUNT)
    await log.create_index("audit", "by-key", "key")
    cases = [
        ({}, times),
        ({"offset": 7, "limit": 3}, times[7:10]),
        ({"order": "desc"}, times[::-1]),
        ({"key": "1"}, times[1::3]),
        ({"key": "1", "order": "desc"}, times[1::3][::-1]),
        ({"contains": "v199"}, times[199:]),
        ({"to_time": BACKDATED + 1}, times[1::2]),
    ]
    for is_restarted in False, True:
        if is_restarted:
            await node.restart()
        for options, expected in cases:
            plain = await log.read("audit", **options)
            assert {each.append_time for each in plain} == {None}
            timed = await log.read("audit", append_time=True, **options)
            assert [each.append_time for each in timed] == expected
            assert [each.timestamp for each in timed] == [each.timestamp for each in plain]
            shapes = (await node.read("audit", append_time=1, **options))["records"]
            assert [each.pop("append_time") for each in shapes] == expected
            assert shapes == (await node.read("audit", **options))["records"]
        assert [r.append_time async for r in log.read_iter("audit", append_time=True)] == times


async def test_only_subscribers_that_ask_get_the_time(node, log) -> None:
    async def next_record(response) -> dict:
        while (event := json.loads(await response.content.readline()))["event"] != "record":
            pass
        return event

    headers = {"Accept": "application/x-ndjson"}
    async with (
        node.http.get(node.url(PATH), headers=headers) as plain,
        node.http.get(node.url(f"{PATH}?append_time=1"), headers=headers) as timed,
        aclosing(log.tail("audit", append_time=True)) as tail,
    ):
        for _ in range(3):
            receipt = await log.produce("audit", "x", timestamp=BACKDATED)
            assert "append_time" not in await next_record(plain)
            assert (await next_record(timed))["append_time"] == receipt.timestamp
            assert (await anext(tail)).append_time == receipt.timestamp


async def test_trim_during_the_lookup_hides_no_retained_record(node, log, monkeypatch) -> None:
    times, trims = await append_singly(log, 6), [4, 2]

    async def trim_first(*args, **options) -> None:
        await log.trim("audit", trims.pop())
        await add_append_times(*args, **options)

    monkeypatch.setattr(reads, "add_append_times", trim_first)
    page = await node.read("audit", order="desc", append_time=1)
    assert [each["append_time"] for each in page["records"]] == times[2:][::-1]
    await node.refused("GET", f"{PATH}?offset=2&append_time=1", "offset_trimmed")


@pytest.mark.real
async def test_commands_print_the_time(node, log) -> None:
    times = await append_singly(log, 3)
    options = "--append-time", "--server", node.config.http_url
    for command in "read audit", "read audit --key 1 -C 1", "tail audit -n 3":
        done = await cute(*command.split(), *options)
        assert [json.loads(line)["append_time"] for line in done.stdout.splitlines()] == times
    done = await cute_here("read", "audit", "--format", "line", *options)
    assert done.stdout.count(b"(appended 20") == 3
    assert (await cute_here("read", "au*", *options)).code == 2
