"""A node that reloads its state, as after a snapshot, frees the old one first."""

from __future__ import annotations

import asyncio
import threading
import weakref
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any
from unittest import mock

import pytest

from cute_logger.replication import replica as replica_module
from cute_logger.replication.errors import NotReady
from support.waiting import DEADLINE_S, until

from .conftest import Node

pytestmark = pytest.mark.slow

READS = (
    "/readyz",
    "/v1/streams",
    "/v1/streams/orders",
    "/v1/streams/orders/records",
    "/v1/streams/orders/indexes",
    "/v1/groups",
    "/v1/groups/billing",
    "/v1/groups/billing/streams/orders/offset",
    "/v1/groups/billing/streams/orders/jobs",
    "/v1/indexes",
    "/v1/dead-letters",
    "/v1/log?streams=*",
)
KEYED = {"Idempotency-Key": "first"}


@pytest.fixture
async def filled(node: Node) -> Node:
    await node.create("orders")
    await node.append("orders", "paid", headers=KEYED)
    await node.call(
        "PUT", "/v1/groups/billing/streams/orders/offset", status=200, json={"offset": 1}
    )
    for path in READS:
        await node.call("GET", path, status=200)
    return node


@asynccontextmanager
async def reloading(node: Node) -> AsyncIterator[None]:
    """Hold the node just before it loads its new state."""
    reached, resumed = threading.Event(), threading.Event()
    recover = replica_module.recover_at_startup

    def recover_later(*arguments: Any) -> Any:
        reached.set()
        resumed.wait(DEADLINE_S)
        return recover(*arguments)

    with mock.patch.object(replica_module, "recover_at_startup", recover_later):
        node.replica._schedule_reopen()
        try:
            await until(reached.is_set)
            yield
        finally:
            resumed.set()
            await node.replica._reopening
    await node.lead()


async def test_old_state_is_freed_before_the_new_one_is_loaded(filled: Node) -> None:
    engine = filled.replica._engine
    stream = engine.machine.streams["orders"]
    groups = weakref.ref(engine.machine.groups)
    async with reloading(filled):
        assert groups() is None
        assert not stream.keys.count
        assert not engine.recovered.stream_files.count
    assert (await filled.append("orders", "paid", headers=KEYED))["duplicate"]


async def test_requests_are_refused_and_monitoring_continues(filled: Node) -> None:
    config = filled.replica._config
    async with reloading(filled):
        for path in READS:
            await filled.refused("GET", path, "not_ready")
        body = {"records": [{"value": "late"}], "if": {"offset": 1}}
        await filled.refused("POST", "/v1/streams/orders/records", "not_ready", json=body)
        for path in ("/livez", "/v1/cluster", "/v1/cluster/members/n1"):
            await filled.call("GET", path, status=200)
        async with filled.http.get(filled.url("/metrics")) as response:
            assert "cute_streams 1.0" in await response.text()
        filled.context.check_fitness()
        filled.context.check_tokens()
        filled.replica.reconfigure(config.timing, config.limits)
    for path in READS:
        await filled.call("GET", path, status=200)


async def test_request_in_flight_never_sees_an_empty_table(filled: Node) -> None:
    machine = filled.replica._engine.machine
    streams = machine.streams
    positions = machine.groups.position_table
    async with reloading(filled):
        assert "orders" in streams
        with pytest.raises(NotReady):
            machine.streams.get("orders")
        with pytest.raises(NotReady):
            positions.find("billing", "orders")
        with pytest.raises(NotReady):
            await asyncio.wait_for(filled.replica.reads.run(list), DEADLINE_S)
