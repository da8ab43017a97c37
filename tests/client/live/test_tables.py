"""A live table equals one that is loaded now, or says why it does not."""

from __future__ import annotations

import asyncio
import shutil
import threading
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from itertools import count
from typing import Any

import pytest

from cute_logger.client import (
    AsyncClient,
    Change,
    Client,
    ClientUnusable,
    InvalidRequest,
    Record,
    SessionLost,
    TxAppend,
    Unauthenticated,
    UnknownStream,
)
from cute_logger.client import table_follower as follower
from support.command import cute_here
from support.tcp_proxy import TcpProxy

from .test_missed_tombstones import CONFIG, expire_tombstone, has_record_after_a_pass

pytestmark = pytest.mark.slow


@pytest.fixture
async def log(node: Any) -> AsyncIterator[AsyncClient]:
    async with AsyncClient([node.config.http_url]) as log:
        await log.create_stream("t")
        yield log


def values(table: Mapping[bytes, Record]) -> dict[str, str]:
    return {key.decode(): record.value.decode() for key, record in table.items()}


def told(changes: list[Change]) -> list[tuple[bytes, bytes | None, bytes | None]]:
    return [(key, old and old.value, new and new.value) for key, old, new in changes]


def records(**values: str | None) -> list[Record]:
    return [Record(value, key) for key, value in values.items()]


def proxy_to(node: Any) -> TcpProxy:
    host, _, port = node.config.http_url.removeprefix("http://").rpartition(":")
    return TcpProxy((host, int(port)))


def client_behind(proxy: TcpProxy, **options: Any) -> AsyncClient:
    client = AsyncClient([proxy.url], **options)
    client._caller._endpoints._add_endpoint = lambda url: None
    return client


@pytest.mark.quick
async def test_table_is_loaded_and_follows_across_growth(log: AsyncClient) -> None:
    await log.produce("t", [*records(a="1", b="2", c=""), Record("keyless"), *records(b=None)])
    async with log.table("t") as table:
        assert (values(table), len(table), [*table]) == ({"a": "1", "c": ""}, 2, [b"a", b"c"])
        assert table["a"] is table[b"a"]
        assert ("b" in table, table.get(None), table.get("\ud800")) == (False, None, None)
        await log.alter_stream("t", partitions=3)
        await log.produce("t@2", records(a="3", d="4"))
        await table.wait_for(await log.transact([TxAppend("t@1", records(c=None, x=None))]))
        assert (values(table), len(table)) == ({"a": "3", "d": "4"}, 2)
        async with log.table("t@0") as first:
            assert values(first) == {"a": "1", "c": ""}
    with pytest.raises(ClientUnusable, match="closed"):
        len(table)
    with pytest.raises(ClientUnusable, match="only once"):
        await table.__aenter__()
    with pytest.raises(ClientUnusable, match="`with` block"):
        log.table("t").get("a")


async def test_waits_need_no_periodic_check(log: AsyncClient, node: Any, monkeypatch) -> None:
    monkeypatch.setattr(follower, "CHECK_S", 1000)
    monkeypatch.setattr(follower, "POLL_MS", 25_000)
    async with log.table("t") as table, AsyncClient([node.config.http_url]) as other:
        for number in map(str, range(10)):
            await other.produce("t", number, key="a")
            await table.catch_up(timeout=20)
            assert values(table) == {"a": number}
        elsewhere = await other.produce("u", "v", create=True)
        await table.wait_for(elsewhere, timeout=20)
        await table.wait_for(other.session_token, timeout=20)
        with pytest.raises(TimeoutError, match="table of t"):
            await table.wait_for(elsewhere.index + 1000, timeout=0.1)
        with pytest.raises(SessionLost):
            await table.wait_for(replace(elsewhere, stream_id="another-1"))


async def test_slow_listener_gets_each_key_once(log: AsyncClient) -> None:
    await log.produce("t", records(a="0", b="0"))
    async with log.table("t") as table:
        changes = table.changes()
        for batch in records(a="1", c="1"), records(b=None, d="1"), records(a="2", c=None):
            await table.wait_for(await log.produce("t", batch))
        expected = [(b"b", b"0", None), (b"d", None, b"1"), (b"a", b"0", b"2")]
        assert told(await anext(changes)) == expected
        waiting = asyncio.ensure_future(anext(changes, "ended"))
    assert await waiting == "ended"


async def test_outage_ages_the_table_and_its_backlog_arrives_at_once(
    log: AsyncClient, node: Any, monkeypatch
) -> None:
    monkeypatch.setattr(follower, "PAGE_RECORDS", 1)
    async with (
        proxy_to(node) as proxy,
        client_behind(proxy, timeout=3) as reader,
        reader.table("t") as table,
    ):
        changes = table.changes()
        await asyncio.sleep(12)
        assert table.age < 2
        await proxy.stop()
        for key in "abc":
            await log.produce("t", "1", key=key)
        await asyncio.sleep(10)
        assert (table.age >= 10, len(table)) == (True, 0)
        with pytest.raises(TimeoutError):
            await table.catch_up()
        await proxy.start()
        assert len(await anext(changes)) == 3


def outrun(monkeypatch, write: Callable[[], Awaitable[object]]) -> None:
    """Let a table's pages have one Raft entry, and call `write` twice before each."""
    read = follower.Follower._read

    async def read_late(self: follower.Follower, position: Any) -> Any:
        await write()
        await write()
        return await read(self, position)

    monkeypatch.setattr(follower, "PAGE_RECORDS", 1)
    monkeypatch.setattr(follower.Follower, "_read", read_late)


async def test_table_advances_while_writers_outrun_it(log: AsyncClient, monkeypatch) -> None:
    outrun(monkeypatch, lambda: log.produce("t", "x", key="busy"))
    await log.produce("t", "1", key="a")
    async with asyncio.timeout(600), log.table("t") as table:
        assert table["a"].value == b"1"
        await table.wait_for(await log.produce("t", "2", key="a"))
        assert table["a"].value == b"2"
        await log.produce("t", "3", key="a")
        await table.catch_up()
        assert table["a"].value == b"3"


async def test_outrun_table_passes_all_that_compaction_has_thinned(start_node, monkeypatch) -> None:
    """The records up to the load's start lack `bob`, whose record a later one has replaced."""
    node = await start_node(compaction_period=100)
    async with AsyncClient([node.config.http_url]) as log:
        await log.create_stream("users", {"cleanup.policy": "compact", "segment.ms": 0})
        for key in "a", "b", "c", "d", "bob", "e":
            await log.produce("users", "1", key=key)
        calls = count()

        async def write() -> None:
            if (call := next(calls)) == 2:
                for key in "f", "g", "bob":
                    await log.produce("users", "2", key=key)
                await has_record_after_a_pass(log, b"bob")
            await log.produce("users", "x", key=f"new-{call}")

        outrun(monkeypatch, write)
        async with log.table("users") as table:
            assert table["bob"].value == b"2"


async def test_missed_tombstone_reloads(start_node: Any) -> None:
    node = await start_node(compaction_period=100)
    async with AsyncClient([node.config.http_url]) as log, proxy_to(node) as proxy:
        await log.create_stream("users", CONFIG)
        await log.produce("users", records(ann="1", bob="1"))
        async with client_behind(proxy) as reader, reader.table("users") as table:
            changes = table.changes()
            await proxy.stop()
            await log.produce("users", records(ann=None))
            await expire_tombstone(log, b"ann")
            assert "ann" in table
            await proxy.start()
            assert told(await anext(changes)) == [(b"ann", b"1", None), (b"other", None, b"x")]
            assert values(table) == {"bob": "1", "other": "x"}


@pytest.mark.parametrize("name", ["t", "t@1"])
async def test_trim_removes_keys_as_from_a_new_table(log: AsyncClient, name: str) -> None:
    await log.alter_stream("t", partitions=2)
    await log.produce("t@1", records(a="1", b="1", c="1"))
    async with log.table(name) as table:
        changes = table.changes()
        await log.trim("t@1", 2)
        assert told(await anext(changes)) == [(b"a", b"1", None), (b"b", b"1", None)]
        async with log.table(name) as new:
            assert values(table) == values(new) == {"c": "1"}


async def test_deleted_stream_raises_until_it_is_restored(log: AsyncClient, node, tmp_path) -> None:
    async def cute(*words: str) -> None:
        done = await cute_here("--server", node.config.http_url, "backup", *words)
        assert done.code == 0, done.stderr

    await log.produce("t", records(a="1", b="1"))
    await cute("create", f"{tmp_path}/backups")
    lost = await log.produce("t", records(b="2", late="1"))
    async with log.table("t") as table:
        await table.wait_for(lost)
        changes = table.changes()
        await log.delete_stream("t")
        with pytest.raises(UnknownStream):
            await table.catch_up()
        with pytest.raises(UnknownStream):
            table.get("a")
        await cute("restore-stream", f"{tmp_path}/backups", "t")
        await table.catch_up()
        assert values(table) == {"a": "1", "b": "1"}
        with pytest.raises(UnknownStream, match="replaced"):
            await table.wait_for(lost)
        assert told(await anext(changes)) == [(b"late", b"1", None), (b"b", b"2", b"1")]
        await log.delete_stream("t")
        await table.wait_for(await log.produce("t", "1", key="new", create=True))
        assert values(table) == {"new": "1"}
        await anext(changes)
        await log.delete_stream("t")
        with pytest.raises(UnknownStream):
            await anext(changes)
    with pytest.raises(UnknownStream):
        await log.table("t").__aenter__()


async def test_write_to_a_partition_of_a_predecessor_is_not_included(log: AsyncClient) -> None:
    await log.alter_stream("t", partitions=2)
    async with log.table("t") as table:
        await table.wait_for(lost := await log.transact([TxAppend("t@1", records(a="1"))]))
        await log.delete_stream("t")
        await log.create_stream("t", partitions=2)
        await table.wait_for(await log.produce("t@1", records(b="1")))
        with pytest.raises(UnknownStream, match="replaced"):
            await table.wait_for(lost)


async def test_replaced_cluster_reloads(log: AsyncClient, node: Any) -> None:
    for _ in range(20):
        await log.produce("t", "1", key="old")
    async with log.table("t") as table:
        await node.replica.stop()
        node.context.replica = None
        shutil.rmtree(node.config.data)
        await node.recover()
        await node.lead()
        async with AsyncClient([node.config.http_url]) as other:
            await table.wait_for(await other.produce("t", "1", key="new", create=True))
        assert values(table) == {"new": "1"}


async def test_follower_serves_a_table_through_a_change_of_leader(cluster: list[Any]) -> None:
    urls = [each.config.http_url for each in cluster]
    async with AsyncClient(urls) as log, AsyncClient(urls, read_from="followers") as reader:
        await log.create_stream("t", partitions=2)
        async with reader.table("t") as table:
            for number, node in enumerate(cluster[1:]):
                await log.transfer_leadership(node.config.id)
                await log.produce("t", str(number), key="a")
                await table.catch_up()
                assert values(table) == {"a": str(number)}


async def test_revoked_token_and_closed_client_end_the_table(start_node: Any, tmp_path) -> None:
    root = "the-root-token-of-this-test"
    (file := tmp_path / "root").write_text(root)
    node = await start_node(root_token_file=str(file))
    async with AsyncClient([node.config.http_url], token=root) as log:
        await log.create_stream("t", partitions=2)
        token = await log.create_token("reader", "read", streams=["t"], groups=[])
        async with (
            AsyncClient([node.config.http_url], token=token) as reader,
            reader.table("t") as table,
        ):
            changes = table.changes()
            await log.revoke_token("reader")
            with pytest.raises(Unauthenticated):
                await anext(changes)
            with pytest.raises(Unauthenticated):
                table.get("a")
        async with log.table("t") as table:
            await log.close()
            with pytest.raises(ClientUnusable):
                table.get("a")


async def test_held_level_is_named(start_node: Any) -> None:
    node = await start_node(feature_level_max=10)
    async with AsyncClient([node.config.http_url]) as log:
        await log.create_stream("t")
        with pytest.raises(InvalidRequest, match="feature level 11"):
            await log.table("t").__aenter__()


@pytest.mark.real
async def test_threads_see_whole_transactions(log: AsyncClient, node: Any) -> None:
    """Each transaction replaces all keys by as many others."""
    keys, rounds, done = range(500), 20, threading.Event()

    def generation(number: int, value: str | None) -> list[Record]:
        return [Record(value, f"{number}-{key}") for key in keys]

    def read(table: Any) -> None:
        while not done.is_set():
            assert len(table) == len([*table]) == len(keys)
            assert len({record.value for record in table.values()}) == 1
            assert len(table.copy()) == len(dict(table.items())) == len(keys)

    def write() -> None:
        with Client([node.config.http_url]) as client, client.table("t") as table:
            changes = table.changes()
            with ThreadPoolExecutor() as pool:
                reading = pool.submit(read, table)
                try:
                    for number in range(1, rounds):
                        both = generation(number - 1, None), generation(number, str(number))
                        table.wait_for(client.transact([TxAppend("t", each) for each in both]))
                        assert len(next(changes)) == 2 * len(keys)
                finally:
                    done.set()
            reading.result()
            table.catch_up()
        with pytest.raises(ClientUnusable):
            table.get("a")

    await log.produce("t", generation(0, "0"))
    await asyncio.to_thread(write)
