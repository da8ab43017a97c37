"""Large transfers through a proxy that makes them outlast the timeout of an attempt."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import aclosing
from itertools import cycle
from random import Random
from typing import Any
from urllib.parse import urlsplit

import pytest

from cute_logger.client import AsyncClient, Client, ClusterUnreachable, OutcomeUnknown, TxAppend
from cute_logger.client.internal import caller_of
from cute_logger.client.transport import connections, subscriptions
from cute_logger.client.transport.connections import ATTEMPT_S
from cute_logger.client.transport.links import progress
from cute_logger.client.transport.links.framed import FramedConnection
from cute_logger.client.transport.links.framed_pool import FramedPool
from cute_logger.client.transport.routing import leader_watch
from cute_logger.client.transport.silence import diagnosis, overtime
from cute_logger.node.http import encodings
from cute_logger.node.http.handlers import cluster as cluster_routes
from support.command import cute
from support.nginx import DEFAULTS, nginx
from support.slow_proxy import SlowProxy
from support.waiting import DEADLINE_S, until

pytestmark = pytest.mark.slow

VALUES = [Random(number).randbytes(10_000) for number in range(60)]
SIZE = 600_000
LIMIT_S = 1.0
"""The limits of silence in these tests. A transfer of `VALUES` takes at least twice as long."""


@pytest.fixture
async def link(start_node: Any, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[SlowProxy]:
    """The only way to a node whose stream `batch` has `VALUES` as one batch."""
    async with SlowProxy() as proxy:
        node = await start_node(http_advertise=proxy.url)
        proxy.node = node.config.http
        async with AsyncClient(proxy.url, timeout=DEADLINE_S) as log:
            await log.produce("batch", VALUES, create=True)
            await log.create_stream("empty")
        monkeypatch.setattr(connections, "ATTEMPT_S", LIMIT_S)
        monkeypatch.setattr(subscriptions, "PATIENCE_S", LIMIT_S)
        proxy.bytes_per_s = SIZE / (2 * LIMIT_S)
        proxy.carried.clear()
        yield proxy


async def values_of(records: Any) -> list[bytes]:
    async with asyncio.timeout(DEADLINE_S), aclosing(records):
        return [(await anext(records)).value for _ in VALUES]


async def test_arriving_response_is_downloaded_once(link: SlowProxy) -> None:
    def read_blocking() -> list[Any]:
        with Client(link.url, timeout=DEADLINE_S) as blocking:
            for _ in range(5):  # these open the calling thread's own connection
                blocking.read("empty")
            return blocking.read("batch")

    async with AsyncClient(link.url, timeout=DEADLINE_S) as log:
        for records in await asyncio.gather(log.read("batch"), asyncio.to_thread(read_blocking)):
            assert [record.value for record in records] == VALUES
    assert link.carried["down"] < 2.3 * SIZE


async def test_late_response_ends_the_copy_of_its_read(link: SlowProxy, monkeypatch) -> None:
    monkeypatch.setattr(connections, "ATTEMPT_S", DEADLINE_S)
    link.bytes_per_s = SIZE / 4
    link.sends_responses.clear()
    async with AsyncClient(link.url, timeout=DEADLINE_S) as log:
        reading = asyncio.create_task(log.read("batch"))
        hedged = caller_of(log)._connections._hedging._reads
        await until(lambda: any(read.copies for read in hedged))
        link.sends_responses.set()
        assert [record.value for record in await reading] == VALUES
    assert link.carried["down"] < 1.8 * SIZE


async def test_page_of_a_tail_may_take_any_time(link: SlowProxy) -> None:
    async with AsyncClient(link.url, timeout=LIMIT_S) as log:
        tails = log.tail("batch", 0), log.tail_log("batch")
        assert await asyncio.gather(*map(values_of, tails)) == [VALUES] * 2
    assert link.carried["down"] < 2.3 * SIZE


@pytest.mark.parametrize("is_hidden", [False, True])
async def test_large_write_is_uploaded_once(link: SlowProxy, monkeypatch, is_hidden: bool) -> None:
    if is_hidden:
        monkeypatch.setattr(progress, "tcp_send_state", lambda _: None)
    async with AsyncClient(link.url, timeout=DEADLINE_S) as log:
        await log.produce("empty", VALUES)
        await log.transact([TxAppend("empty", VALUES)])
        assert (await log.stream("empty")).high_watermark == 2 * len(VALUES)
    assert link.carried["up"] < 2.3 * SIZE


async def check_hidden_upload(link: SlowProxy, url: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(progress, "tcp_send_state", lambda _: None)
    monkeypatch.setattr(diagnosis, "cause_in", lambda _: diagnosis.Cause.UNEXPLAINED)  # under load
    link.bytes_per_s = SIZE / (4 * LIMIT_S)
    async with AsyncClient(url, timeout=DEADLINE_S) as log:
        await log.transact([TxAppend("empty", VALUES)])
    assert SIZE < link.carried["up"] < 1.1 * SIZE


async def test_upload_is_sent_once_if_a_proxy_drops_its_header(
    link: SlowProxy, monkeypatch
) -> None:
    monkeypatch.setattr(cluster_routes, "UPLOADS_HEADER", "Unknown")
    await check_hidden_upload(link, link.url, monkeypatch)


@pytest.mark.real
async def test_upload_that_nginx_buffers_is_sent_once(
    link: SlowProxy, tmp_path, monkeypatch
) -> None:
    with nginx(tmp_path, DEFAULTS, ["http://{}:{}".format(*link.node)]) as url:
        link.node = link.host, urlsplit(url).port
        await check_hidden_upload(link, f"{link.url}/cute", monkeypatch)


async def test_upload_through_a_round_robin_is_sent_once(cluster: Any, monkeypatch) -> None:
    await cluster[0].create("empty")
    monkeypatch.setattr(connections, "ATTEMPT_S", LIMIT_S)
    monkeypatch.setattr(leader_watch.LeaderWatch, "_start_probe", lambda *_: None)
    turns = cycle([node.config.http] for node in cluster)
    async with SlowProxy() as link:
        monkeypatch.setattr(link, "servers_for", lambda _: next(turns))
        await check_hidden_upload(link, link.url, monkeypatch)


@pytest.mark.parametrize("is_framed", [True, False])
async def test_upload_that_a_proxy_swallows_is_resent(link: SlowProxy, is_framed: bool) -> None:
    link.bytes_per_s = float("inf")
    link.stalls_at = SIZE / 10
    values = VALUES * 5  # by their size, they could take longer than the call's timeout
    async with AsyncClient(link.url) as log:
        if is_framed:
            await log.produce("empty", values)
        else:
            await log.transact([TxAppend("empty", values)])
        assert (await log.stream("empty")).high_watermark == len(values)


@pytest.mark.parametrize("is_framed", [True, False])
async def test_swallowed_upload_without_its_header_is_resent_within_a_short_timeout(
    link: SlowProxy, monkeypatch, is_framed: bool
) -> None:
    monkeypatch.setattr(cluster_routes, "UPLOADS_HEADER", "Unknown")
    monkeypatch.setattr(connections, "ATTEMPT_S", ATTEMPT_S)
    link.bytes_per_s = float("inf")
    link.stalls_at = SIZE / 10
    async with AsyncClient(link.url, timeout=2 * ATTEMPT_S) as log:
        if is_framed:
            await log.produce("empty", VALUES)
        else:
            await log.transact([TxAppend("empty", VALUES)])
        assert (await log.stream("empty")).high_watermark == len(VALUES)


async def test_response_that_stops_is_requested_again(link: SlowProxy) -> None:
    link.stalls_at = SIZE / 10
    async with AsyncClient(link.url, timeout=DEADLINE_S) as log:
        assert [record.value for record in await log.read("batch")] == VALUES


async def test_deadline_ends_a_transfer_and_blames_the_link(link: SlowProxy) -> None:
    link.bytes_per_s = 50_000
    async with AsyncClient(link.url, timeout=3) as log:
        *reads, write = await asyncio.gather(
            log.read("batch", consistency="linearizable"),
            log.read_log_page("batch"),
            values_of(log.read_iter("batch")),
            log.produce("empty", VALUES),
            return_exceptions=True,
        )
    for error in reads:
        assert isinstance(error, ClusterUnreachable)
        assert f"the link is slow: {error.facts['arrived_bytes']} of " in str(error)
        assert 0 < error.facts["arrived_bytes"] < SIZE < error.facts["total_bytes"]
        assert "leader" not in str(error)
    assert isinstance(write, OutcomeUnknown)
    assert "slow" in str(write)


async def test_iterators_shrink_pages_that_miss_their_timeout(link: SlowProxy) -> None:
    link.bytes_per_s = float("inf")
    async with AsyncClient(link.url, timeout=DEADLINE_S) as log:
        for value in VALUES:
            await log.produce("empty", value)
        link.bytes_per_s = SIZE / 4
        ascending, descending, ordered = await asyncio.gather(
            values_of(log.read_iter("empty", timeout=3)),
            values_of(log.read_iter("empty", order="desc", timeout=3)),
            log.read_log("empty", timeout=3),
        )
    assert ascending == descending[::-1] == [record.value for record in ordered] == VALUES


async def test_transfer_of_a_command_outlasts_its_timeout(link: SlowProxy, monkeypatch) -> None:
    monkeypatch.setattr(overtime, "BRIEF_S", 0)
    async with AsyncClient(link.url, timeout=1.8) as log:
        caller_of(log).finish_slow_transfers()
        assert [record.value for record in await log.read("batch")] == VALUES


@pytest.mark.real
@pytest.mark.parametrize(("source", "is_accepted"), [("file", True), ("-", True), ("file", False)])
async def test_ship_compresses_if_the_node_accepts_that(
    link: SlowProxy, tmp_path, monkeypatch, source: str, is_accepted: bool
) -> None:
    if not is_accepted:
        monkeypatch.delitem(encodings.DECODERS, "zstd")
    link.bytes_per_s = float("inf")
    lines = [f"request {number} finished with {'nothing ' * 40}to report" for number in range(1000)]
    text = "".join(f"{line}\n" for line in lines).encode()
    (tmp_path / "file").write_bytes(text)
    path, stdin = ("-", text) if source == "-" else (str(tmp_path / source), b"")
    await cute("ship", "empty", path, "--server", link.url, stdin=stdin)
    assert (link.carried["up"] < len(text) / 3) == is_accepted
    async with AsyncClient(link.url, timeout=DEADLINE_S) as log:
        assert [record.json()["message"] async for record in log.read_iter("empty")] == lines


async def test_reader_leaves_a_node_whose_own_link_is_slow(cluster: Any) -> None:
    urls = [str(node.url("")) for node in cluster]
    async with AsyncClient(urls, timeout=DEADLINE_S) as log:
        receipt = await log.produce("batch", VALUES, create=True)
    async with (
        SlowProxy(cluster[1].config.http, SIZE / (2 * DEADLINE_S)) as slow,
        AsyncClient([slow.url, *urls], timeout=DEADLINE_S) as log,
    ):
        assert [record.value for record in await log.read("batch", after=receipt.index)] == VALUES
    assert 0 < slow.carried["down"] < SIZE


async def test_large_first_batch_is_uploaded_to_a_follower_once(cluster: Any, monkeypatch) -> None:
    monkeypatch.setattr(leader_watch, "SILENT_S", DEADLINE_S)
    monkeypatch.setattr(FramedPool, "append", lambda *_, **__: pytest.fail("a follower refuses it"))
    await cluster[0].create("s")
    async with AsyncClient(str(cluster[1].url("")), timeout=DEADLINE_S) as log:
        assert (await log.produce("s", VALUES)).count == len(VALUES)


async def test_batch_is_no_frame_if_the_leader_is_found_while_connecting(
    cluster: Any, monkeypatch
) -> None:
    connect = FramedPool.connection_to

    async def connect_slowly(*arguments: Any) -> Any:
        await until(lambda: caller_of(log)._endpoints.leader_url)
        return await connect(*arguments)

    monkeypatch.setattr(FramedPool, "connection_to", connect_slowly)
    monkeypatch.setattr(FramedConnection, "append", lambda *_: pytest.fail("a follower refuses it"))
    await cluster[0].create("s")
    async with AsyncClient(str(cluster[1].url("")), timeout=DEADLINE_S) as log:
        assert (await log.produce("s", VALUES[:13])).count == 13
