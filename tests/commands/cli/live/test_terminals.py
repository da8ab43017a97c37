"""Client data cannot send control sequences to a terminal, or break out of its table cell."""

from __future__ import annotations

import asyncio

import pytest

from cute_logger.client import AsyncClient
from support.command import cute, cute_here
from support.dead_letters import fail_jobs
from support.terminal import seen

pytestmark = pytest.mark.real

RED = "\x1b[31mred\tone\nnext\u009b1m"
SHOWN = r"\u001b[31mred\tone\nnext\u009b1m"


@pytest.fixture
async def orders(node):
    await node.create("orders")
    lease = {"member": RED, "ttl_ms": 60_000}
    await node.call("POST", "/v1/groups/g/streams/orders/lease", status=200, json=lease)
    record = {"key": RED, "value": RED, "headers": {RED: RED}}
    path = "/v1/streams/orders/records"
    await node.call("POST", path, status=200, json={"records": [record]})
    return node


async def test_a_terminal_shows_control_characters(orders) -> None:
    server = ["--server", orders.config.http_url]
    value = SHOWN.replace(r"\t", "\t").replace(r"\n", "\n")
    assert await asyncio.to_thread(seen, "read", "orders", *server) == value + "\n"
    line = await asyncio.to_thread(seen, "read", "orders", "--json", *server)
    assert line.count(SHOWN) == 4
    assert line.count("\n") == 1
    refused = ["group", "commit", "g", "orders", "0", *server]
    for arguments in (["group", "ls", *server], refused):
        text = await asyncio.to_thread(seen, *arguments)
        assert r"\u001b[31mred" in text
        assert "\x1b[31m" not in text


async def test_a_pipe_gets_values_as_they_are_and_fields_without_tabs(orders) -> None:
    server = ["--server", orders.config.http_url]
    assert (await cute("read", "orders", *server)).stdout.decode() == RED + "\n"
    (line,) = (await cute("group", "ls", *server)).stdout.decode().splitlines()
    assert line.split("\t")[5] == SHOWN
    assert len(line.split("\t")) == 7


async def test_a_terminal_shows_the_job_of_a_dead_letter(node, monkeypatch) -> None:
    monkeypatch.setenv("COLUMNS", "400")
    async with AsyncClient(node.config.http_url) as log:
        await fail_jobs(log, "ann@example.org", RED + "x" * 60)
    words = "group", "dead-letters", "dead", "--server", node.config.http_url
    heading, short, long = (await asyncio.to_thread(seen, *words)).splitlines()
    assert ("JOB" in heading.split("STREAM")[1], short.count("ann@example.org")) == (True, 2)
    assert (long.count(SHOWN), long.count("x…"), "\x1b[31m" in long) == (2, 1, False)
    assert (await cute_here(*words)).stdout.count(b"\t") == 2 * 5


async def test_a_terminal_counts_the_letters_that_were_resent_earlier(node) -> None:
    words = "group", "resend", "dead", "--server", node.config.http_url
    async with AsyncClient(node.config.http_url) as log:
        await fail_jobs(log, "a", "b", "c")
        await log.resend("dead", 0)
        await log.resend("dead", 1)
    assert (await asyncio.to_thread(seen, *words)).splitlines() == [
        "dead 2 is at offset 5 of jobs",
        "skipped 2 dead letters that had been resent earlier",
    ]
    assert (await cute_here(*words)).stdout.count(b", where it was already\n") == 3
    assert (await asyncio.to_thread(seen, *words, "--json")).count('"duplicate": true') == 3
    assert "is at offset 3 of jobs" in await asyncio.to_thread(seen, *words, "0")


async def test_produce_to_a_missing_stream_begins_with_the_cause(node) -> None:
    words = "produce", "absent", "hello", "--server", node.config.http_url
    shown = await asyncio.to_thread(seen, *words)
    cause, hint = shown.splitlines()[-2:]
    assert ("absent" in cause, "`cute stream create absent`" in hint) == (True, True)
    assert "count=" not in shown
    piped = await cute_here(*words)
    assert (piped.code, piped.stdout) == (1, b"count=0 first_offset=- last_offset=-\n")
    assert piped.stderr == f"cute: {cause.partition('cute: ')[2]}\n{hint}\n"
    assert "sending it as one record" in (await cute_here(*words, "--create")).stderr
