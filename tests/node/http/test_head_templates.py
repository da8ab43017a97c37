"""Heads from templates equal those that are built for one response, also after a change."""

from __future__ import annotations

from typing import Any

import pytest

from cute_logger.client import AsyncClient
from cute_logger.node.http import responses

pytestmark = pytest.mark.slow


async def head_of(node: Any, path: str, headers: dict[str, str]) -> dict[str, str]:
    async with node.http.get(node.url(f"/v1/streams/s{path}"), headers=headers) as response:
        head = dict(response.headers)
        assert (response.status, int(head.pop("Content-Length"))) == (
            200,
            len(await response.read()),
        )
    return head


async def check_heads(node: Any, headers: dict[str, str]) -> None:
    before = await head_of(node, "", headers)
    heads = [await head_of(node, path, headers) for path in ("/records", "/keys/k")]
    if before == await head_of(node, "", headers):
        assert heads == [before, before]
    else:  # the node has applied an entry meanwhile
        await check_heads(node, headers)


async def test_heads_follow_the_node_and_the_request(
    cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(responses, "rfc822_formatted_time", lambda: "Thu, 01 Jan 2026 00:00:00 GMT")
    async with AsyncClient([str(node.url("")) for node in cluster]) as log:
        for leader in cluster[:2]:
            await log.transfer_leadership(leader.config.id)
            for options in ({}, {"Accept": "application/msgpack"}, {"Connection": "close"}, {}):
                receipt = await log.produce("s", b"v", key="k", create=True)
                for node in cluster:
                    await check_heads(node, {"Cute-Request-Id": f"r-{receipt.index}", **options})
