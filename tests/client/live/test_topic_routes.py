"""A client's route belongs to one topic and its settings, and each key's order outlasts it."""

from __future__ import annotations

import asyncio
import random
import sys
from collections.abc import AsyncIterator

import pytest

from cute_logger import (
    AsyncClient,
    Client,
    OutcomeUnknown,
    PartitionRequired,
    Record,
    UnknownStream,
)
from cute_logger.client.producer import topic_appends
from cute_logger.client.transport import routes
from cute_logger.client.transport.endpoints import Endpoints
from cute_logger.common.partitioners import partition_of
from cute_logger.replication.levels import BASE_LEVEL
from support.activity import ROOT, with_tokens
from support.seeds import seeds
from support.waiting import DEADLINE_S

from .test_topic_appends import KEYS, _HttpOnly, assert_in_key_order, home, stored

pytestmark = pytest.mark.slow

COMPACTED = {"cleanup.policy": "compact"}


@pytest.fixture
async def admin(node) -> AsyncIterator[AsyncClient]:
    async with AsyncClient(node.config.http_url, timeout=DEADLINE_S) as admin:
        await admin.create_stream("t", partitions=4)
        yield admin


@pytest.fixture
async def log(node, admin) -> AsyncIterator[AsyncClient]:
    """A client that does not know of the changes by `admin`."""
    async with AsyncClient(node.config.http_url, timeout=DEADLINE_S) as log:
        yield log


async def change(admin: AsyncClient, how: str) -> tuple[int, str]:
    """Change the topic of four partitions; return its new number and hash."""
    count, hashed = {
        "grown": (7, "murmur2"),
        "rehashed": (4, "crc32"),
        "fewer": (3, "murmur2"),
        "more": (9, "murmur2"),
        "plain": (1, "murmur2"),
        "other hash": (4, "fnv1a"),
    }[how]
    if how in ("grown", "rehashed"):
        await admin.alter_stream("t", {"partitioner": hashed}, partitions=count)
    else:
        await admin.delete_stream("t")
        await admin.create_stream("t", {"partitioner": hashed}, partitions=count)
    return count, hashed


async def assert_routed(admin: AsyncClient, total: int, count: int, hashed: str) -> None:
    """Check the records with numbers as values: each once, in its key's order and partition."""
    found = [record for record in await stored(admin) if record.value.isdigit()]
    assert_in_key_order(found, total)
    for record in found if count > 1 else ():
        number = 0 if record.key is None else partition_of(record.key, count, hashed)
        assert record.stream == f"t@{number}"


CHANGES = ["grown", "rehashed", "fewer", "more", "plain", "other hash"]


@pytest.mark.parametrize("how", CHANGES)
async def test_concurrent_appends_follow_a_changed_topic(log, admin, how) -> None:
    await asyncio.gather(*(log.produce("t", "old", key=key) for key in KEYS))
    route = await change(admin, how)
    tasks = []
    for n in range(150):
        tasks.append(asyncio.create_task(log.produce("t", str(n), key=KEYS[n % 5])))
        await asyncio.sleep(0.001 if n % 10 == 9 else 0)
    await asyncio.gather(*tasks)
    await assert_routed(admin, 150, *route)


@pytest.mark.parametrize("how", CHANGES)
async def test_producer_follows_a_changed_topic(log, admin, how) -> None:
    keys = [*KEYS, None]
    async with log.producer("t", batch_records=5, compression="zstd") as producer:
        await (await producer.send_many([Record(b"old", key) for key in keys]))
        route = await change(admin, how)
        futures = []
        for n in range(300):
            futures.append(await producer.send(str(n), key=keys[n % 25] if n % 100 < 70 else None))
            await asyncio.sleep(0.001 if n % 30 == 29 else 0)
    await assert_routed(admin, 300, *route)
    found = [record for record in await stored(admin) if record.value.isdigit()]
    assert all(record.offset == futures[int(record.value)].result() for record in found)


async def test_blocking_client_follows_a_changed_topic(node, admin) -> None:
    client = await asyncio.to_thread(Client, node.config.http_url, timeout=DEADLINE_S)

    def write(values: list[str]) -> None:
        for value, key in zip(values, KEYS, strict=False):
            client.produce("t", value, key=key)

    try:
        await asyncio.to_thread(write, ["old"] * 8)
        route = await change(admin, "more")
        await asyncio.to_thread(write, [*map(str, range(8))])
    finally:
        await asyncio.to_thread(client.close)
    await assert_routed(admin, 8, *route)


async def test_records_for_a_deleted_topic_are_refused(log, admin) -> None:
    async with log.producer("t") as producer:
        await (await producer.send(b"x", key="k"))
        await admin.delete_stream("t")
        with pytest.raises(UnknownStream):
            await (await producer.send_many([Record(b"x", key) for key in KEYS]))


async def test_atomic_batch_is_not_refused_by_an_outdated_route(log, admin) -> None:
    await log.produce("t", b"old", key="k")
    await change(admin, "fewer")
    keys = [key for key in KEYS if home(key, 3) == "t@1"]
    assert (await log.produce("t", [Record(b"x", key) for key in keys])).stream == "t@1"


@pytest.mark.parametrize("level", [BASE_LEVEL, None])
@pytest.mark.parametrize("seed", seeds(2))
async def test_key_keeps_its_order_while_a_stream_grows(start_node, monkeypatch, level, seed):
    monkeypatch.setattr(routes, "REFRESH_S", 0.01)
    node = await start_node(**({} if level is None else {"feature_level_max": level}))
    url, rng, tasks = node.config.http_url, random.Random(seed), []
    async with AsyncClient(url, timeout=DEADLINE_S) as log, AsyncClient(url) as admin:
        await admin.create_stream("t")
        await asyncio.gather(*(log.produce("t", "old" * 1000) for _ in range(64)))  # producers

        async def grow() -> None:
            for count in 2, 3, 5, 8:
                await admin.alter_stream("t", partitions=count)
                await asyncio.sleep(0.02)

        growing = asyncio.create_task(grow())
        while not growing.done() and len(tasks) < 400:
            tasks.append(asyncio.create_task(log.produce("t", str(len(tasks)), key=KEYS[0])))
            await asyncio.sleep(rng.choice([0, 0, 0.001, 0.003]))
        await asyncio.gather(growing, *tasks)
        found = [record for record in await stored(admin) if record.key]
    assert_in_key_order(found, len(tasks))


@pytest.fixture
def may_go(log, monkeypatch) -> asyncio.Event:
    """An event for which the batches with the value `held` wait before they are sent."""
    append, may_go = log._append, asyncio.Event()

    async def hold(stream, body, *rest):
        if b"held" in body:
            await may_go.wait()
        return await append(stream, body, *rest)

    monkeypatch.setattr(log, "_append", hold)
    return may_go


async def values_of(admin: AsyncClient, key: str) -> list[bytes]:
    return [record.value for record in await stored(admin) if record.key == key.encode()]


async def test_append_by_the_bare_name_is_routed_before_later_ones(log, admin, may_go) -> None:
    held = asyncio.create_task(log.produce("t", "held", key="k"))
    await asyncio.sleep(0)
    await log.partition("t", "k")  # the client learns of the topic
    later = asyncio.create_task(log.produce("t", "later", key="k"))
    await asyncio.wait([later], timeout=0.5)
    may_go.set()
    await asyncio.gather(held, later)
    assert await values_of(admin, "k") == [b"held", b"later"]


async def test_appends_to_other_streams_add_no_work_for_a_topic(log, may_go) -> None:
    await log.create_stream("plain")
    await log.produce("t", "old", key="k")
    held = asyncio.gather(*(log.produce("plain", "held") for _ in range(500)))
    await asyncio.sleep(0)
    lines, former = [], sys.gettrace()

    def count_lines(frame, *_):
        if frame.f_code.co_filename != topic_appends.__file__:
            return None
        lines.append(frame.f_lineno)
        return count_lines

    sys.settrace(count_lines)
    try:
        await log.produce("t", "new", key="k")
    finally:
        sys.settrace(former)
        may_go.set()
    await held
    assert 0 < len(lines) < 500


async def test_appends_keep_their_order_while_the_connection_opens(log, admin) -> None:
    await asyncio.gather(*(log.produce("t", "old", key=key) for key in KEYS))
    framed = log._caller._connections.framed
    for connection in framed._connections.values():
        connection.abort()
    first = asyncio.create_task(log.produce("t", "first", key="k"))
    opening, later = framed._open, []

    async def open_and_append(node: str):
        connection = await opening(node)
        later.append(asyncio.create_task(log.produce("t", "later", key="k")))
        return connection

    framed._open = open_and_append
    await first
    await asyncio.gather(*later)
    assert await values_of(admin, "k") == [b"first", b"later"]


async def test_producer_waits_for_all_parts_with_a_refused_route(log, admin, may_go) -> None:
    moved = next(key for key in KEYS if home(key) != home(key, 7))
    other = next(key for key in KEYS if home(key) != home(moved))
    async with log.producer("t", linger_ms=0) as producer:
        await (await producer.send("old", key=other))
        await change(admin, "grown")
        refused = await producer.send_many([Record("held", moved), Record("refused", other)])
        await asyncio.wait([refused], timeout=0.25)
        await asyncio.wait([await producer.send("later", key=moved)], timeout=0.25)
        may_go.set()
    assert await values_of(admin, moved) == [b"held", b"later"]


async def test_cancelled_and_late_appends_do_not_hold_up_later_ones(log, admin, may_go) -> None:
    await log.produce("t", "old", key="k")
    route = await change(admin, "grown")
    held, cancelled, late, last = [
        asyncio.create_task(log.produce("t", value, key="k", timeout=timeout))
        for value, timeout in [("held", None), ("1", None), ("2", 1), ("0", None)]
    ]
    assert "earlier appends" in str((await asyncio.gather(late, return_exceptions=True))[0])
    cancelled.cancel()
    may_go.set()
    assert (await held).first_offset < (await last).first_offset
    await assert_routed(admin, 1, *route)
    assert not log._topic_appends.queues
    assert not log._topic_appends.unrouted


@pytest.mark.parametrize("writer", ["produce", "producer"])
@pytest.mark.parametrize("how", ["grown", "rehashed", "fewer", "more"])
async def test_batch_without_a_response_is_never_doubled(node, admin, monkeypatch, how, writer):
    monkeypatch.setattr(Endpoints, "_add_endpoint", lambda *_: None)
    target = b"POST /p/v1/streams/t%40"
    async with (
        _HttpOnly(node.config.http, target, 1, lambda: change(admin, how)) as proxy,
        AsyncClient(proxy.url + "/p", timeout=DEADLINE_S) as log,
        log.producer("t") as producer,
    ):
        sent = log.produce("t", b"x", key="k") if writer == "produce" else None
        sent = sent or await producer.send(b"x", key="k")
        (outcome,) = await asyncio.gather(sent, return_exceptions=True)
        assert proxy.lose == 0
    is_recreated = how in ("fewer", "more")
    assert isinstance(outcome, OutcomeUnknown) == is_recreated
    assert len(await stored(admin)) == (0 if is_recreated else 1)


@with_tokens
async def test_route_is_checked_through_a_follower_and_by_a_new_leader(cluster, monkeypatch):
    leader, *followers = cluster
    urls = [each.config.http_url for each in followers]
    async with AsyncClient(urls, token=ROOT, timeout=DEADLINE_S) as admin:
        await admin.create_stream("t", partitions=4)
        token = await admin.create_token("writer", "write")
        monkeypatch.setattr(Endpoints, "_add_endpoint", lambda *_: None)
        async with (
            _HttpOnly(followers[0].config.http, b"", 0) as proxy,
            AsyncClient(proxy.url + "/p", token=token, timeout=DEADLINE_S) as log,
        ):
            await log.produce("t", "old", key="k")
            for how in "more", "fewer":
                route = await change(admin, how)
                if how == "fewer":
                    await leader.stop()
                    await admin.stream("t", consistency="linearizable")
                for n, key in enumerate(KEYS[:8]):
                    await log.produce("t", str(n), key=key)
                await assert_routed(admin, 8, *route)


@pytest.mark.parametrize(("level", "wanted"), [(BASE_LEVEL, 4), (None, 0)])
async def test_compacted_topic_needs_new_routes_only_if_nodes_check_none(
    start_node, monkeypatch, level, wanted
) -> None:
    node = await start_node(**({} if level is None else {"feature_level_max": level}))
    async with AsyncClient(node.config.http_url) as log, log.producer("t") as producer:
        await log.create_stream("t", COMPACTED, partitions=4)
        await log.produce("t", b"x", key="k")
        requests, request = [], routes.Routes._request
        monkeypatch.setattr(
            routes.Routes, "_request", lambda *args: requests.append(1) or request(*args)
        )
        for _ in range(2):
            await log.produce("t", b"x", key="k")
            await (await producer.send(b"x", key="k"))
            assert await log.partition("t", "k") == home("k")
    assert len(requests) == wanted


async def test_topic_without_a_partitioner_takes_only_keyless_records(log, admin) -> None:
    async with log.producer("t") as producer:
        await (await producer.send(b"old", key="k"))
        await log.produce("t", b"old", key="k")
        await admin.alter_stream("t", {"partitioner": "none"})
        for _ in range(2):  # with the former route, and without one
            keyed, keyless = [await producer.send(b"x", key=key) for key in ("k", None)]
            for call in keyed, log.produce("t", b"x", key="k"), log.partition("t", "k"):
                with pytest.raises(PartitionRequired, match="Name the partition: use t@0 to t@3"):
                    await call
            await keyless
    assert (await log.produce("t", b"x")).stream == "t@0"
    assert (await log.produce("t@2", b"x", key="k")).stream == "t@2"
    assert await log.partition("t", "k", partitioner="murmur2") == home("k")
    assert (await log.stream("t")).config["partitioner"] == "none"
    async with log.table("t") as table:
        assert table["k"].stream == "t@2"
