"""Requests that wait in the sockets of a frozen node do not reach a stream that is recreated."""

from __future__ import annotations

import asyncio
import json
import signal
from contextlib import AsyncExitStack, closing
from http.client import HTTPConnection
from urllib.parse import urlsplit

from cute_logger.client import AsyncClient
from cute_logger.node.requests.stalls import STALL_S
from cute_logger.testing.cluster import ProcessCluster
from cute_logger.testing.platforms import wait_until_stopped
from support.kafka import kafka
from support.waiting import DEADLINE_S

LATE = (
    ("DELETE", "/v1/streams/orders", None),
    ("POST", "/v1/streams/orders/records", json.dumps({"records": [{"value": "late"}]})),
)


async def test_frozen_follower_forwards_nothing_to_a_recreated_stream(
    cluster: ProcessCluster,
) -> None:
    leader = await cluster.leader()
    frozen = next(name for name in cluster.http if name != leader)
    url = urlsplit(cluster.url(frozen))
    others = [cluster.url(name) for name in cluster.http if name != frozen]
    async with AsyncExitStack() as stack:
        log = await stack.enter_async_context(AsyncClient(others, timeout=DEADLINE_S))
        admin = await stack.enter_async_context(kafka((url.hostname, url.port), "librdkafka"))
        await log.create_stream("orders")

        cluster.signal(signal.SIGSTOP, frozen)
        wait_until_stopped(cluster.processes[frozen].pid)
        deletion = admin.send("DeleteTopics", 5, names=["orders"], timeout_ms=60_000)
        connections = []
        for method, path, body in LATE:
            connection = HTTPConnection(url.netloc, timeout=DEADLINE_S)
            connection.request(method, path, body, {"Content-Type": "application/json"})
            connections.append(stack.enter_context(closing(connection)))
        await log.delete_stream("orders")
        await log.create_stream("orders")
        await log.produce("orders", b"new")
        await asyncio.sleep(STALL_S)  # the shortest freeze that counts; a longer one does too
        cluster.signal(signal.SIGCONT, frozen)

        assert [each.getresponse().status for each in connections] == [503, 503]
        assert (await admin.answer(deletion))["topics"][0]["error"]
        assert [record.value for record in await log.read("orders")] == [b"new"]
