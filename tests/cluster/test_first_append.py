"""An append creates its stream on request: over HTTP, from Python and from the shell."""

from __future__ import annotations

import asyncio
import json
from contextlib import suppress
from pathlib import Path
from typing import Any

import aiohttp
import pytest

from cute_logger import AsyncClient, Forbidden, UnknownStream
from cute_logger.testing import CuteCluster
from cute_logger.testing.cluster import ProcessCluster
from support.command import cute_here
from support.waiting import DEADLINE_S


async def post(url: str, path: str, token: str | None = None, **record: Any) -> dict[str, Any]:
    headers = {"Authorization": f"Bearer {token}"} if token else {}
    body = {"records": [{"value": "a"} | record]}
    async with aiohttp.request("POST", f"{url}/v1/streams/{path}", json=body, headers=headers) as r:
        return await r.json()


async def test_first_appends_at_all_nodes_make_one_stream(cute_cluster: CuteCluster) -> None:
    urls = cute_cluster.urls
    assert (await post(urls[0], "orders/records"))["code"] == "unknown_stream"
    receipts = await asyncio.gather(*(post(url, "orders/records?create=1") for url in urls * 3))
    assert sorted(each["first_offset"] for each in receipts) == [*range(9)]
    assert len({each["id"] for each in receipts}) == 1


async def test_a_malformed_append_creates_nothing(cute_cluster: CuteCluster) -> None:
    url = cute_cluster.urls[0]
    assert (await post(url, "orders/records?create=1", key_b64="!"))["status"] == 400
    in_seconds = await post(url, "orders/records?create=1", timestamp=1_800_000_000)
    assert in_seconds["field"] == "records[0].timestamp"
    assert (await post(url, "_orders/records?create=1"))["status"] in (400, 403)
    assert (await post(url, "orders/records"))["code"] == "unknown_stream"


async def test_a_stream_that_exists_keeps_its_settings(cute_cluster: CuteCluster) -> None:
    log = cute_cluster.client()
    made = log.create_stream("orders", {"retention.ms": "7d"})
    assert (await post(cute_cluster.urls[0], "orders/records?create=1"))["id"] == made.id
    assert log.produce("orders", "b", create=True).stream_id == made.id
    with log.producer("orders", create=True) as producer:
        assert producer.send("c").result() == 2
    assert log.stream("orders").config == made.config


async def test_both_clients_create_only_where_asked(cute_cluster: CuteCluster) -> None:
    log = cute_cluster.client()
    with pytest.raises(UnknownStream):
        log.produce("orders", "a")
    for _ in range(2):
        assert log.produce("orders", "a", create=True, if_offset=0).first_offset == 0
        log.delete_stream("orders")
    async with AsyncClient(cute_cluster.urls) as other:
        twice = [other.produce("orders", "a", create=True, idempotency_key="k") for _ in range(2)]
        assert sorted(each.duplicate for each in await asyncio.gather(*twice)) == [False, True]
        async with other.producer("stock", create=True, batch_records=10) as producer:
            offsets = await producer.send_many([str(number) for number in range(100)])
        assert [*await offsets] == [*range(100)]


@pytest.mark.parametrize("options", [(), ("--if-offset", "0")])
async def test_cli_append_creates_the_stream(
    cute_cluster: CuteCluster, options: tuple[str, ...]
) -> None:
    command = ("produce", "orders", "--create", "--server", cute_cluster.urls[0], *options)
    finished = await cute_here(*command, stdin=b"a\nb\n")
    assert finished.stdout == b"count=2 first_offset=0 last_offset=1\n"


async def test_creating_needs_the_right_to_write_and_is_audited_once(tmp_path: Path) -> None:
    root = "a-root-token-for-this-test-only-0123456789"
    async with (
        ProcessCluster.running(tmp_path, root_token=root) as nodes,
        AsyncClient(nodes.urls, token=root) as admin,
    ):
        token = await admin.create_token("shop", "write", streams=["orders"], groups=["*"])
        url = nodes.url(await nodes.leader())
        assert (await post(url, "stock/records?create=1", token))["status"] == 403
        async with AsyncClient(url, token=token) as shop:
            with pytest.raises(Forbidden):
                await shop.produce("stock", "a", create=True)
        for offset in range(2):
            assert (await post(url, "orders/records?create=1", token))["first_offset"] == offset
        acts = []
        async with asyncio.timeout(DEADLINE_S):
            while not acts:
                await asyncio.sleep(0.05)
                with suppress(UnknownStream):  # the audit record may follow the answer
                    found = [json.loads(each.value) for each in await admin.read("_audit")]
                    acts = [(act["request"], act["body"]) for act in found if act["who"] == "shop"]
        assert acts == [("POST /v1/streams/orders/records", {"create": 1})]
        assert [each.name for each in await admin.streams() if each.name[0] != "_"] == ["orders"]
