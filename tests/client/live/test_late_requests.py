"""A call that has returned has no further effect, whenever its attempts arrive."""

from __future__ import annotations

import asyncio
from contextlib import asynccontextmanager, nullcontext
from itertools import cycle
from random import Random

import aiohttp
import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer

from cute_logger.client import (
    AsyncClient,
    BeyondHighWatermark,
    Forbidden,
    OutcomeUnknown,
    UnknownStream,
)
from cute_logger.common.attempts import ATTEMPT_HEADER, IF_STREAM_ID_HEADER
from cute_logger.node.http import calls
from cute_logger.node.requests.admission.access import Quota
from cute_logger.replication.errors import DiskFull
from cute_logger.testing.late_proxy import LateProxy
from support.waiting import until

pytestmark = pytest.mark.slow

ROOT = "root-token-of-these-tests-0123456789"


@asynccontextmanager
async def behind_proxy(nodes, **options):
    """Yield a proxy that holds every third write, and its client."""
    async with (
        LateProxy([each.config.http_url for each in nodes], Random(0)) as proxy,
        AsyncClient(proxy.url, **options) as log,
    ):
        proxy.choose_fate = cycle(["hold", "pass", "pass"]).__next__
        yield proxy, log


async def make_and_undo_changes(log) -> None:
    for offset in (3, 1):
        await log.create_stream("gone")
        await log.delete_stream("gone")
        await log.produce("orders", ["a"] * 4, create=True)
        await log.alter_stream("orders", {"retention.records": 100 * offset})
        await log.trim("orders", offset)
        await log.create_index("orders", "by", f"header:h{offset}", replace=True)
        await log.release_lease(await log.lease("billing", "orders"))
        await log.commit_offset("billing", "orders", offset)
        if offset == 3:
            await log.drop_index("orders", "by")
            await log.delete_group("billing")
            await log.delete_stream("orders")


async def describe(node):
    await node.replica.reads.barrier(timeout_s=60)
    machine = node.replica._engine.machine
    position = node.replica.groups.position("billing", "orders")
    streams = [
        (name, each.id, each.log_start_offset, dict(each.config), dict(each.indexes))
        for name, each in machine.streams.items()
    ]
    tokens = [each.name for each in node.replica.tokens.all()]
    return streams, position.offset, position.lease, tokens, machine.members


async def check_copies_change_nothing(proxy, node) -> None:
    before = await describe(node)
    assert len(proxy.copies) > 20
    for request in proxy.copies:
        await proxy.deliver(request)
        assert await describe(node) == before, request


@pytest.mark.parametrize("cluster", [{"root_token": ROOT}], indirect=True)
async def test_late_copies_change_nothing_before_or_after_a_failover(cluster) -> None:
    leader, follower, other = cluster
    async with behind_proxy(cluster, token=ROOT) as (proxy, log):
        await make_and_undo_changes(log)
        await log.drain(other.config.id)
        await log.undrain(other.config.id)
        async with AsyncClient(leader.config.http_url, token=ROOT) as direct:
            await direct.create_token("app", "read")
            await log.revoke_token("app")
            await direct.create_token("app", "read")
        await check_copies_change_nothing(proxy, leader)

        for successor in (follower, leader):
            await log.transfer_leadership(successor.config.id)
            await check_copies_change_nothing(proxy, successor)
            assert successor.replica.status.is_leader


async def test_late_copies_change_nothing_after_a_restart(node) -> None:
    async with behind_proxy([node]) as (proxy, log):
        await make_and_undo_changes(log)
        await node.restart()
        await check_copies_change_nothing(proxy, node)


async def test_late_copies_of_forgotten_calls_change_nothing(node, monkeypatch) -> None:
    monkeypatch.setattr(calls, "WINDOW_CALLS", 2)
    async with behind_proxy([node]) as (proxy, log):
        await make_and_undo_changes(log)
        await check_copies_change_nothing(proxy, node)


async def test_late_commit_under_a_lease_keeps_newer_metadata(node) -> None:
    await node.create("orders")
    async with behind_proxy([node]) as (proxy, log):
        lease = await log.lease("billing", "orders", ttl_ms=300_000)
        await log.commit_offset("billing", "orders", 0, lease=lease)
        await log.commit_offset("billing", "orders", 0, lease=lease, metadata="newer")
        for request in proxy.copies:
            await proxy.deliver(request)
        assert (await log.lease("billing", "orders")).metadata == "newer"


async def test_late_copy_of_a_refused_call_changes_nothing(node) -> None:
    await node.create("orders")
    async with behind_proxy([node]) as (proxy, log):
        with pytest.raises(BeyondHighWatermark):
            await log.trim("orders", 1)
        await node.append("orders", "a")
        for request in proxy.copies:
            await proxy.deliver(request)
        assert (await log.stream("orders")).log_start_offset == 0


@pytest.mark.parametrize("is_deletion", [True, False])
async def test_retry_at_a_new_leader_spares_a_recreated_stream(node, is_deletion) -> None:
    await node.create("orders")
    await node.append("orders", "old")
    async with behind_proxy([node], timeout=120) as (proxy, log):
        proxy.choose_fate = lambda: "lose response"
        call = log.delete_stream("orders") if is_deletion else log.trim("orders", 1)
        retried = asyncio.create_task(call)
        await until(lambda: len(proxy.copies) > 1)
        proxy.choose_fate = lambda: "hold"
        await node.restart()
        await node.call("DELETE", "/v1/streams/orders", status=404 if is_deletion else 204)
        await node.create("orders")
        await node.append("orders", "new")
        proxy.choose_fate = lambda: "pass"
        with nullcontext() if is_deletion else pytest.raises(UnknownStream):
            await retried
    assert [each["value"] for each in (await node.read("orders"))["records"]] == ["new"]


@pytest.mark.parametrize("is_recreated", [False, True])
async def test_retry_at_a_new_leader_adds_partitions_once(node, is_recreated) -> None:
    await node.create("orders")
    async with behind_proxy([node], timeout=120) as (proxy, log):
        proxy.choose_fate = lambda: "lose response"
        retried = asyncio.create_task(log.alter_stream("orders", partitions=3))
        await until(lambda: node.replica.reads.partition_count("orders") == 3)
        proxy.choose_fate = lambda: "hold"
        await node.restart()
        if is_recreated:
            await node.call("DELETE", "/v1/streams/orders", status=204)
            await node.create("orders")
        before = await node.call("GET", "/v1/streams", status=200)
        proxy.choose_fate = lambda: "pass"
        with pytest.raises(UnknownStream) if is_recreated else nullcontext():
            assert len((await retried).partitions) == 3
    assert await node.call("GET", "/v1/streams", status=200) == before


@asynccontextmanager
async def behind_gateway(node, own_status, dropped_headers=()):
    """Yield a client, and the headers of the forwarded writes that succeeded.

    The gateway responds with `own_status(request)`, or forwards the request if that is None.
    """
    applied = []

    async def serve(request: web.Request) -> web.Response:
        if (status := own_status(request)) is not None:
            return web.Response(status=status)
        headers = {key: text for key, text in request.headers.items() if key not in dropped_headers}
        url, body = node.config.http_url + request.raw_path, await request.read()
        async with aiohttp.request(request.method, url, headers=headers, data=body) as response:
            if response.ok and request.method != "GET":
                applied.append(headers)
            body = await response.read()
        return web.Response(status=response.status, headers=response.headers, body=body)

    async with (
        RawTestServer(serve) as gateway,
        AsyncClient(f"http://127.0.0.1:{gateway.port}", timeout=120) as log,
    ):
        yield log, applied


@pytest.mark.parametrize("status", [403, 404, 405, 501])
async def test_writes_warn_if_a_gateway_hides_the_stream_id(node, caplog, status) -> None:
    await node.create("orders")
    await node.append("orders", "a")
    statuses = {"GET": status}
    async with behind_gateway(node, lambda request: statuses.get(request.method)) as (log, applied):
        assert await log.trim("orders", 1) == 1
        await log.delete_stream("orders")
        assert caplog.text.count("a retry could affect a recreated stream") == len(applied) == 2
        with pytest.raises(UnknownStream):
            await log.delete_stream("orders")
    await node.refused("GET", "/v1/streams/orders", "unknown_stream")


async def test_gateway_without_reads_applies_a_write_once_if_its_condition_is_ignored(node) -> None:
    """The gateway drops both headers."""
    await node.create("orders")
    await node.append("orders", "a")
    statuses, ignored = {"GET": 404}, (ATTEMPT_HEADER, IF_STREAM_ID_HEADER)
    gateway = behind_gateway(node, lambda request: statuses.get(request.method), ignored)
    async with gateway as (log, applied):
        assert await log.trim("orders", 1) == 1
        await log.delete_stream("orders")
    assert len(applied) == 2


@pytest.mark.parametrize("refused_count", [1, 3])
async def test_deletion_keeps_its_condition_while_a_gateway_starts(node, caplog, refused_count):
    await node.create("orders")
    async with AsyncClient(node.config.http_url) as direct:
        stream_id = (await direct.stream("orders")).id
    statuses = iter([404] * refused_count)

    def own_status(request: web.Request) -> int | None:
        return 404 if request.path == "/v1/cluster" else next(statuses, None)

    async with behind_gateway(node, own_status) as (log, applied):
        await log.delete_stream("orders")
    assert [headers[IF_STREAM_ID_HEADER] for headers in applied] == [stream_id]
    assert "recreated stream" not in caplog.text


async def test_full_disk_is_no_definite_result_after_an_unanswered_attempt(node, monkeypatch):
    def refuse(command) -> None:
        raise DiskFull("full", free_bytes=0)

    monkeypatch.setattr(node.replica.writes, "_check_disk_reserve", refuse)
    async with behind_proxy([node]) as (_, log):
        with pytest.raises(OutcomeUnknown, match="full"):
            await log.create_stream("orders")


@pytest.mark.parametrize("cluster", [{"root_token": ROOT}], indirect=True)
async def test_deletion_without_rights_is_refused_for_the_role(cluster) -> None:
    url = cluster[0].config.http_url
    async with AsyncClient(url, token=ROOT) as root:
        token = await root.create_token("app", "write", streams=["own"], groups=["*"])
    async with AsyncClient(url, token=token) as log:
        for name in ("own", "foreign"):
            with pytest.raises(Forbidden, match="admin"):
                await log.delete_stream(name)


@pytest.mark.parametrize("cluster", [{"root_token": ROOT}], indirect=True)
async def test_revoked_token_is_no_definite_result_after_an_unanswered_attempt(cluster) -> None:
    leader = cluster[0]
    async with AsyncClient(leader.config.http_url, token=ROOT) as root:
        token = await root.create_token("app", "admin")
    async with behind_proxy([leader], token=token) as (proxy, log):
        await log.create_stream("orders")  # fetches a ticket
        proxy.choose_fate = cycle(["lose response", "pass"]).__next__
        with pytest.raises(OutcomeUnknown) as raised:
            await log.revoke_token("app")
    assert raised.value.facts["last_code"] == "unauthenticated"


@pytest.mark.parametrize("cluster", [{"root_token": ROOT}], indirect=True)
async def test_each_call_counts_once_toward_the_quota(cluster, monkeypatch) -> None:
    url = cluster[0].config.http_url
    async with AsyncClient(url, token=ROOT) as root:
        token = await root.create_token("cron", "admin", requests_per_s=1)
    used = []
    monkeypatch.setattr(Quota, "use", lambda quota, count: used.append(count))
    async with behind_proxy(cluster[:1], token=token) as (proxy, log):
        proxy.choose_fate = lambda: "pass"
        await log.create_stream("orders")
        await log.trim("orders", 0)
        await log.delete_stream("orders")
        assert sum(used) == 3
        with pytest.raises(UnknownStream):
            await log.delete_stream("orders")
        assert sum(used) == 4
