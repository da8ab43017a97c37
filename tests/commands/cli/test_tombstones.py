"""The deletion of a key whose values are in several partitions."""

from __future__ import annotations

import asyncio
import json

import pytest

from cute_logger.client import AsyncClient, Record
from cute_logger.client.internal import caller_of
from cute_logger.commands.admin import calls, tombstones

pytestmark = [pytest.mark.real, pytest.mark.slow]

DELETE = "produce users --key 'a b' --tombstone"
DELETE_IN_FIRST = "produce users@0 --key 'a b' --tombstone"


@pytest.fixture(autouse=True)
async def users(client: AsyncClient) -> None:
    """The key has a value in the partitions 0 and 3, is deleted in 1, and never was in 2."""
    await client.create_stream("users", {"cleanup.policy": "compact"}, partitions=4)
    for name, values in (
        ("users@0", [b"old"]),
        ("users@1", [b"x", None]),
        ("users@3", [None, b""]),
    ):
        await client.produce(name, [Record(value, b"a b") for value in values])
    await client.produce("users@2", "value", key="other")


async def test_tombstones_go_only_where_the_key_has_a_value(client, shell, monkeypatch) -> None:
    monkeypatch.setattr(calls, "ADVISORY_S", 0)
    done = await shell(f"{DELETE} --all-partitions --header why=gone --json")
    assert (done.code, done.stderr) == (0, "")
    assert [*json.loads(done.stdout)["partitions"]] == ["users@0", "users@3"]
    last = (await client.read("users@3"))[-1]
    assert (last.key, last.value, last.headers) == (b"a b", None, {"why": "gone"})
    again = await shell(f"{DELETE} --all-partitions")
    assert (again.code, again.stdout) == (0, b"count=0 first_offset=- last_offset=-\n")
    assert "has no value" in again.stderr
    assert [each.high_watermark for each in await client.streams("users")] == [2, 2, 1, 3]


async def test_one_tombstone_names_the_remaining_values(shell) -> None:
    done = await shell("produce users@2 --key 'a b' --tombstone")
    assert "still has a value in users@0, users@3\n" in done.stderr
    assert f"cute {DELETE} --all-partitions" in done.stderr
    assert "still has a value in users@3\n" in (await shell(DELETE_IN_FIRST)).stderr
    assert (await shell("produce users@3 --key 'a b' --tombstone")).stderr == ""


async def test_unfinished_check_is_reported(shell, monkeypatch) -> None:
    monkeypatch.setattr(calls, "ADVISORY_S", 0.1)
    monkeypatch.setattr(tombstones, "_has_value", lambda *_: asyncio.Event().wait())
    done = await shell(DELETE_IN_FIRST)
    assert (done.code, "could not check" in done.stderr) == (0, True)


async def test_refused_tombstone_fails_the_command(client, shell) -> None:
    await client.alter_stream("users", {"max.message.bytes": 100})
    done = await shell(f"{DELETE} --all-partitions --header long={'x' * 200}")
    assert (done.code, "may still have a value in users@0, users@3" in done.stderr) == (1, True)


async def test_invalid_forms_append_nothing(client, shell) -> None:
    for line, code in (
        (f"{DELETE} --all-partitions --by-key", 2),
        (f"{DELETE} --all-partitions --if-offset 1", 2),
        (f"{DELETE} --all-partitions --partitioner crc32", 2),
        (DELETE, 1),  # the key's values are outside its partition
        ("produce users --key k --value v --all-partitions", 2),
        ("produce users@1 --key k --tombstone --all-partitions", 2),
        ("produce missing --key k --tombstone --all-partitions", 1),
    ):
        assert (await shell(line)).code == code, line
    assert [each.high_watermark for each in await client.streams("users")] == [1, 2, 1, 2]


async def test_advice_names_the_cluster_and_no_other_key(client, shell) -> None:
    url = caller_of(client).urls[0]
    done = await shell(f"{DELETE_IN_FIRST} --server {url}")
    assert f"--all-partitions --server {url}\n" in done.stderr
    await client.produce("users@1", "value", key="a\x01")
    assert "--key KEY " in (await shell("produce users@0 --key a\x01 --tombstone")).stderr
