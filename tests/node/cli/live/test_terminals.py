"""Client data cannot send control sequences to a terminal, or break out of its table cell."""

from __future__ import annotations

import asyncio
import os
import pty
import subprocess

import pytest

from support.command import CUTE, cute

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


def seen(*arguments: str) -> str:
    """Run `cute` on a new pseudo-terminal."""
    ours, terminal = pty.openpty()
    with subprocess.Popen([*CUTE, *arguments], stdin=terminal, stdout=terminal, stderr=terminal):
        os.close(terminal)
        parts = []
        while True:
            try:
                parts.append(os.read(ours, 65536))
            except OSError:  # the other end is closed
                break
    os.close(ours)
    return b"".join(parts).decode().replace("\r\n", "\n")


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
