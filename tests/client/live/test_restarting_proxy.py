"""Long-lived calls whose connections close, and the leases that depend on those connections."""

from __future__ import annotations

import asyncio
import socket
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack, aclosing
from pathlib import Path
from typing import Any

import pytest

from cute_logger.client import AsyncClient, Client, Consumer, LeaseLost, OutcomeUnknown
from cute_logger.client.consumer import held_lease
from cute_logger.client.transport.endpoints import Endpoints
from cute_logger.common.leases import AWAY_S
from cute_logger.testing.cluster import ProcessCluster
from support.extent import beyond_sample
from support.tcp_proxy import SilentAddress, TcpProxy
from support.waiting import DEADLINE_S, until

from ...node.conftest import Node

pytestmark = pytest.mark.slow

RECORDS = 20


@pytest.fixture(autouse=True)
def lasting_leases(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let nothing but a closed connection end a lease."""
    monkeypatch.setattr(held_lease, "TTL_MS", 3_600_000)
    monkeypatch.setattr(held_lease, "HOLD_MS", 60_000)
    monkeypatch.setattr(held_lease, "TRY_S", 60.0)


@pytest.fixture
async def advertised() -> AsyncIterator[SilentAddress]:
    async with SilentAddress() as address:
        yield address


@pytest.fixture
async def node(start_node: Callable[..., Awaitable[Node]], advertised: SilentAddress) -> Node:
    return await start_node(http_advertise=advertised.url)


@pytest.fixture
async def direct(node: Node) -> AsyncIterator[AsyncClient]:
    """A client that does not use the proxy; the stream `orders` has `RECORDS` records."""
    async with AsyncClient("{}:{}".format(*node.config.http), timeout=DEADLINE_S) as log:
        await log.create_stream("orders")
        await log.produce("orders", ["order"] * RECORDS)
        yield log


@pytest.fixture
async def proxy(node: Node, direct: AsyncClient) -> AsyncIterator[TcpProxy]:
    async with TcpProxy(node.config.http) as proxy:
        yield proxy


@pytest.fixture
async def log(proxy: TcpProxy) -> AsyncIterator[AsyncClient]:
    async with AsyncClient(proxy.url, timeout=DEADLINE_S) as log:
        yield log


async def until_paused(consumer: Consumer) -> None:
    """Wait until the holder has shortened its lease, and then until that has run out."""
    held = consumer._held
    await until(lambda: held.remaining_s < DEADLINE_S, "the holder notices", deadline_s=30)
    assert held.remaining_s < AWAY_S
    await until(lambda: held.remaining_s <= 0)


@pytest.mark.parametrize("method", ["consume", "consume_log"])
async def test_holder_gets_no_record_once_a_standby_may_have_the_lease(
    direct: AsyncClient, proxy: TcpProxy, log: AsyncClient, method: str
) -> None:
    orders = await getattr(log, method)("orders", group="mails").__aenter__()
    await anext(orders)
    await proxy.stop()
    await until_paused(orders)
    async with getattr(direct, method)("orders", group="mails") as standby:
        assert (await anext(standby)).offset == 0
        assert await orders.batch(1, timeout=0.05) == []
        await proxy.start()
        with pytest.raises(LeaseLost):
            await anext(orders)
        await orders.__aexit__(LeaseLost, LeaseLost("raised above"), None)


@pytest.mark.parametrize("method", ["consume", "consume_log"])
async def test_blocking_holder_pauses_and_continues_without_a_standby(
    proxy: TcpProxy, method: str
) -> None:
    client = Client(proxy.url, timeout=DEADLINE_S)
    try:
        orders = await asyncio.to_thread(getattr(client, method)("orders", group="mails").__enter__)
        await asyncio.to_thread(next, orders)
        await proxy.stop()
        await until_paused(orders._consumer)
        assert await asyncio.to_thread(orders.batch, 1, timeout=0.05) == []
        rest = asyncio.create_task(asyncio.to_thread(orders.batch, RECORDS - 1))
        await proxy.start()
        assert [record.offset for record in await rest] == [*range(1, RECORDS)]
        await asyncio.to_thread(orders.__exit__, None, None, None)
    finally:
        await asyncio.to_thread(client.close)


async def test_holder_continues_under_its_expired_lease(
    direct: AsyncClient, proxy: TcpProxy, log: AsyncClient
) -> None:
    async def has_expired() -> bool:
        return not (await direct.group("mails")).streams[0].lease.expires_in_ms

    async with log.consume("orders", group="mails") as orders:
        await anext(orders)
        await proxy.stop()
        await until(has_expired)
        await proxy.start()
        assert (await anext(orders)).offset == 1
        await orders.transact()
    assert await direct.committed_offset("mails", "orders") == 2


async def test_holder_that_never_awaits_notices_a_closed_connection(
    proxy: TcpProxy, log: AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with log.consume("orders", group="mails") as orders:
        await anext(orders)
        stopping = asyncio.create_task(proxy.stop())
        with pytest.raises(TimeoutError):  # noqa: PT012
            async with asyncio.timeout(None) as paused:
                async for record in orders:
                    assert record.offset < RECORDS - 1
                    time.sleep(0.1)  # noqa: ASYNC251
                    if orders._held.remaining_s <= 0:
                        paused.reschedule(0)
        await stopping
        await proxy.start()


@pytest.mark.parametrize("iterations", [0, 1, 2])
async def test_holder_that_blocks_the_loop_counts_from_before_it_did(
    node: Node, proxy: TcpProxy, log: AsyncClient, iterations: int
) -> None:
    """The connection closes while the handler runs, so a standby may have the lease already."""
    async with log.consume("orders", group="mails") as orders:
        await orders.batch(2)
        await until(lambda: node.context.polls)
        proxy.stop_listening()
        for writer in proxy.open:
            writer.get_extra_info("socket").shutdown(socket.SHUT_RDWR)
        for _ in range(iterations):  # the close is on its way to the renewal's task
            await asyncio.sleep(0)
        time.sleep(2 * AWAY_S)  # noqa: ASYNC251
        assert await orders.batch(2, timeout=0.05) == []
        await proxy.stop()
        await proxy.start()


@pytest.mark.parametrize("method", ["consume", "consume_log"])
@pytest.mark.parametrize("take", [anext, lambda orders: orders.batch(1)], ids=["next", "batch"])
async def test_fetched_record_costs_no_iteration_of_the_loop_if_the_handler_awaits(
    node: Node, log: AsyncClient, method: str, take: Any
) -> None:
    async with getattr(log, method)("orders", group="mails") as orders:
        await anext(orders)
        await until(lambda: node.context.polls)
        has_yielded = []
        for _ in range(10):
            await asyncio.sleep(0)
            orders._yield_at = 0.0  # as after a slow iteration
            iterated = asyncio.Event()
            asyncio.get_running_loop().call_soon(iterated.set)
            await take(orders)
            has_yielded.append(iterated.is_set())
    assert sum(has_yielded) <= 2  # a renewal's response may arrive meanwhile


async def test_calls_that_are_cancelled_on_a_busy_loop_still_get_a_record(log: AsyncClient) -> None:
    async with log.consume("orders", group="mails") as orders:
        await anext(orders)
        for _ in range(5):
            orders._yield_at = 0.0
            call = asyncio.ensure_future(anext(orders))
            for _ in range(4):  # a timeout allows only a few slow iterations
                await asyncio.sleep(0)
            if not call.cancel():
                break
            await asyncio.wait([call])
        assert call.result().offset == 1


async def test_leader_that_stops_does_not_pause_the_holder(
    node: Node, log: AsyncClient, caplog: pytest.LogCaptureFixture
) -> None:
    """The leader responds to the renewal, so the lease lasts for its time."""
    orders = await log.consume("orders", group="mails").__aenter__()
    await anext(orders)
    node.context.stop_accepting()
    await until(lambda: not node.context.polls)
    await asyncio.sleep(2 * AWAY_S)
    assert len(await orders.batch(RECORDS - 1, timeout=0.05)) == RECORDS - 1
    await log.close()
    await orders.__aexit__(EOFError, EOFError(), None)


async def test_follower_that_stops_pauses_the_holder(
    cluster: list[Node], monkeypatch: pytest.MonkeyPatch
) -> None:
    """The follower responds to the renewal too, but the leader sees a closed connection."""
    monkeypatch.setattr(Endpoints, "_add_endpoint", lambda *_: None)  # only the proxy is used
    leader, follower, other = cluster
    await leader.create("orders")
    await leader.append("orders", "a", "b")
    async with (
        TcpProxy(follower.config.http) as proxy,
        AsyncClient(proxy.url, timeout=DEADLINE_S) as log,
        log.consume("orders", group="mails") as orders,
    ):
        await anext(orders)
        follower.context.stop_accepting()
        await until_paused(orders)
        proxy.node = other.config.http
        await proxy.reload()
        assert (await anext(orders)).value == b"b"


async def test_held_lease_call_can_report_a_closed_connection(
    node: Node, proxy: TcpProxy, log: AsyncClient
) -> None:
    held = asyncio.create_task(log.lease("mails", "orders", hold_ms=60_000, resend=False))
    await until(lambda: node.context.polls)
    await proxy.reload()
    with pytest.raises(OutcomeUnknown):
        await held


async def records_of(log: AsyncClient, call: str, stack: AsyncExitStack) -> AsyncIterator[Any]:
    """Yield the records of `orders` by one of the long-lived calls."""
    if call == "tail":
        source = await stack.enter_async_context(aclosing(log.tail("orders", 0)))
    elif call == "tail_log":
        source = await stack.enter_async_context(aclosing(log.tail_log("orders", after=0)))
    elif call == "work":
        source = await stack.enter_async_context(log.work("orders", group="mails", ttl=3))
    else:
        source = await stack.enter_async_context(getattr(log, call)("orders", group="mails"))
    async for item in source:
        if call == "work":
            async with item:
                record = item.record
        yield record if call == "work" else item


@pytest.mark.parametrize("call", ["tail", "tail_log", "consume", "consume_log", "work"])
@pytest.mark.parametrize("down_s", [0, 0.3, beyond_sample(5)])
async def test_long_lived_call_returns_to_the_proxy_and_waits_for_no_silent_address(
    direct: AsyncClient,
    proxy: TcpProxy,
    log: AsyncClient,
    advertised: SilentAddress,
    call: str,
    down_s: float,
) -> None:
    async with AsyncExitStack() as stack, aclosing(records_of(log, call, stack)) as records:
        assert [(await anext(records)).offset for _ in range(RECORDS)] == [*range(RECORDS)]
        await until(lambda: advertised.url in log._caller.urls)
        for offset in range(RECORDS, RECORDS + 2):
            waiting = asyncio.ensure_future(anext(records))
            await asyncio.wait([waiting], timeout=0.02)
            await (proxy.stop() if down_s else proxy.reload())
            await asyncio.sleep(down_s)
            await direct.produce("orders", "next")
            if down_s:
                await proxy.start()
            record = await waiting
            while call == "work" and record.offset < offset:  # its lease ran out meanwhile
                record = await anext(records)
            assert record.offset == offset
    assert {each.split(b" HTTP")[0] for each in advertised.requests} == {b"GET /v1/cluster"}


async def test_probes_find_a_node_that_came_up_after_the_given_one_failed(
    start_node: Callable[..., Awaitable[Node]],
) -> None:
    own_address = TcpProxy()
    node = await start_node(http_advertise=own_address.url)
    own_address.node = node.config.http
    async with TcpProxy(node.config.http) as proxy, AsyncClient(proxy.url) as log:
        await log.cluster()
        await log.create_stream("orders")
        await until(lambda: log._caller._endpoints.by_url[own_address.url].failures)
        await proxy.stop()
        async with own_address:
            assert (await log.produce("orders", "a", timeout=DEADLINE_S)).first_offset == 0


@pytest.mark.real
@pytest.mark.beyond_sample
async def test_holder_continues_through_a_restart_of_all_nodes_and_a_failover(
    tmp_path: Path,
) -> None:
    nodes = ProcessCluster(tmp_path, 3)
    nodes.start()
    try:
        await nodes.leader()
        async with AsyncClient(nodes.urls, timeout=DEADLINE_S) as log:
            await log.create_stream("orders")
            await log.produce("orders", ["order"] * RECORDS)
            async with log.consume("orders", group="mails") as orders:
                await anext(orders)
                nodes.kill()
                await until_paused(orders)
                nodes.start()
                assert (await anext(orders)).offset == 1
                nodes.kill(await nodes.leader())
                await orders.transact()
                assert (await anext(orders)).offset == 2
            assert await log.committed_offset("mails", "orders") == 2
    finally:
        nodes.stop()
