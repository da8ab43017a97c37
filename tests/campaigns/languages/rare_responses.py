"""Responses that an example's consumer must handle, and that random faults rarely cause."""

from __future__ import annotations

import os
import subprocess
from collections.abc import Sequence
from pathlib import Path

import aiohttp
from aiohttp import web
from aiohttp.test_utils import RawTestServer

from cute_logger.client import AsyncClient
from cute_logger.testing.cluster import ProcessCluster
from support.waiting import DEADLINE_S, until


class Gateway:
    """A proxy that loses the responses to transactions until `is_repaired` is set."""

    def __init__(self, node: aiohttp.ClientSession) -> None:
        self._node = node
        self.is_repaired = False
        self.lease = 0
        """The lease of the last transaction."""

    async def serve(self, request: web.BaseRequest) -> web.Response:
        is_lost = request.path == "/v1/tx" and not self.is_repaired
        if is_lost:
            self.lease = (await request.json())["commits"][0]["lease"]
        async with self._node.request(
            request.method, request.path_qs, headers=request.headers, data=await request.read()
        ) as response:
            body = await response.read()
        if is_lost:
            return web.Response(status=502)
        return web.Response(status=response.status, body=body)


async def check_rare_responses(program: Sequence[str], folder: Path) -> None:
    """The consumer survives a retry that spans a rewind, and stops at a topic's name."""
    async with (
        ProcessCluster.running(folder, count=1) as nodes,
        AsyncClient(nodes.urls, timeout=DEADLINE_S) as log,
        aiohttp.ClientSession(nodes.urls[0]) as node,
    ):
        await log.create_stream("orders", partitions=2)
        await log.create_stream("invoices")
        await log.produce("orders", "a pear")
        gateway = Gateway(node)

        async def has_invoices(count: int) -> bool:
            assert consumer.poll() is None, errors.read_text()
            return (await log.stream("invoices")).high_watermark == count

        errors = folder / "consume.err"
        async with RawTestServer(gateway.serve) as server:
            consumer = _start_consumer(program, str(server.make_url("")), "orders@0", errors)
            try:
                await until(lambda: has_invoices(1), "the first invoice")
                lease_path = "/v1/groups/billing/streams/orders@0/lease"
                await node.delete(lease_path, json={"lease": gateway.lease}, raise_for_status=True)
                await log.commit_offset("billing", "orders@0", 0)
                gateway.is_repaired = True
                await until(lambda: has_invoices(2), "the invoice after the rewind")
            finally:
                consumer.kill()
                consumer.wait()
        consumer = _start_consumer(program, nodes.urls[0], "orders", errors)
        try:
            await until(lambda: consumer.poll() is not None, "the refusal")
        finally:
            consumer.kill()
        assert consumer.wait() == 1
        assert "partition_required" in errors.read_text()


def _start_consumer(
    program: Sequence[str], url: str, source: str, errors: Path
) -> subprocess.Popen[bytes]:
    command = [*program, "consume", "billing", source, "invoices"]
    with errors.open("w") as output:
        return subprocess.Popen(command, env=os.environ | {"CUTE_SERVER": url}, stderr=output)
