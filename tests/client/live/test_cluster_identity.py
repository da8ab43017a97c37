"""A client, a lease and a poller outlive their cluster, which is replaced at the same address."""

from __future__ import annotations

import logging
import shutil
from collections.abc import Awaitable, Callable
from contextlib import aclosing
from pathlib import Path

import pytest

from cute_logger.client import AsyncClient, SessionLost, UnknownStream

pytestmark = pytest.mark.slow

RECORDS = "/v1/streams/orders/records"


@pytest.fixture
async def orders(node):
    await node.create("orders")
    return node


@pytest.fixture
async def log(orders):
    async with AsyncClient([orders.config.http_url], timeout=20) as log:
        yield log


async def found_another(node) -> None:
    """Replace the cluster with a new one that has a stream of the same name with one record."""
    await node.replica.stop()
    node.context.replica = None
    shutil.rmtree(node.config.data)
    await node.recover()
    await node.lead()
    await node.create("orders")
    await node.append("orders", "new")


@pytest.fixture
async def set_back(orders, tmp_path: Path) -> Callable[[], Awaitable[None]]:
    """Copy the data folder now; return a function that rolls the node back to that copy."""
    await orders.append("orders", "a")
    await orders.replica.stop()
    shutil.copytree(orders.config.data, tmp_path / "copy")
    await orders.recover()
    await orders.lead()

    async def put_back() -> None:
        await orders.replica.stop()
        shutil.rmtree(orders.config.data)
        shutil.copytree(tmp_path / "copy", orders.config.data)
        await orders.recover()
        await orders.lead()

    return put_back


async def values(log: AsyncClient) -> list[bytes | None]:
    return [record.value for record in await log.read("orders")]


async def test_client_follows_a_replaced_cluster_and_warns(orders, log, caplog) -> None:
    for i in range(60):
        await log.produce("orders", f"old{i}")
    await found_another(orders)
    with caplog.at_level(logging.WARNING):
        assert await values(log) == [b"new"]
    assert "session lost" in caplog.text
    assert (await log.produce("orders", "more")).first_offset == 1
    assert await values(log) == [b"new", b"more"]


async def test_append_as_the_first_request_to_a_replaced_cluster_succeeds(orders, log) -> None:
    """In the new cluster, the client's producer id belongs to another producer."""
    await log.produce("orders", "old")
    async with log.producer("orders") as producer:
        await (await producer.send("old"))
        await found_another(orders)
        async with AsyncClient([orders.config.http_url]) as other:
            await other.produce("orders", "other")
        assert await (await producer.send("more")) == 2
        assert (await log.produce("orders", "most")).first_offset == 3
    assert await values(log) == [b"new", b"other", b"more", b"most"]


async def test_tail_does_not_continue_in_a_replaced_cluster(orders, log) -> None:
    await log.produce("orders", "old")
    async with aclosing(log.tail("orders", 0)) as records:
        await anext(records)
        await found_another(orders)
        await orders.append("orders", "another")
        with pytest.raises((SessionLost, UnknownStream)):
            await anext(records)
    async with aclosing(log.tail("orders", 0)) as records:
        assert (await anext(records)).value == b"new"


async def test_lease_is_valid_only_in_its_own_cluster(orders, log) -> None:
    lease = await log.lease("billing", "orders")
    await found_another(orders)
    async with AsyncClient([orders.config.http_url]) as other:
        assert (await other.lease("billing", "orders")).number == lease.number
    with pytest.raises(SessionLost):
        await log.commit_offset("billing", "orders", 1, lease=lease)


async def test_client_continues_after_its_cluster_is_rolled_back(orders, log, set_back) -> None:
    for i in range(20):
        await log.produce("orders", f"lost{i}")
    async with aclosing(log.tail("orders", 0)) as records:
        await anext(records)
        await set_back()
        assert await values(log) == [b"a"]
        with pytest.raises(SessionLost):
            async for _ in records:
                pass
    assert (await log.produce("orders", "b")).first_offset == 1
    assert await values(log) == [b"a", b"b"]


async def test_session_token_beyond_the_log_fails_fast(orders, log) -> None:
    problem = await orders.refused("GET", RECORDS, "not_caught_up", params={"after": 999_999})
    assert problem["log_end"] == orders.replica.status.applied_index
    with pytest.raises(SessionLost):
        await log.read("orders", after=999_999)


async def test_a_request_for_another_cluster_is_refused(orders) -> None:
    own = orders.replica.status.cluster_id
    async with orders.http.get(orders.url(RECORDS), headers={"Cute-Cluster": own}) as answer:
        assert (answer.status, answer.headers["Cute-Cluster"]) == (200, own)
    problem = await orders.refused("GET", RECORDS, "session_lost", headers={"Cute-Cluster": "x"})
    assert (problem["status"], problem["cluster_id"]) == (410, own)
