"""The data that 0.8.0 added: a generated transaction key, a dropped token and a producer's fence.

The folders of the releases from 0.8.0 on include them.
"""

from __future__ import annotations

import asyncio
from typing import Any, Final

from cute_logger.client import AsyncClient, TxAppend
from cute_logger.replication.state.producers import PRODUCERS_MAX
from support.processes import http

GENERATED_KEY: Final = "0123456789abcdef" * 2


async def register(url: str, name: str | None) -> tuple[int, int]:
    """Register a producer, and return its id and epoch."""
    status, body, _ = await http("POST", f"{url}/v1/producers", json={"name": name} if name else {})
    assert status < 300, body
    return body["id"], body["epoch"]


async def fill(client: AsyncClient, url: str, *, evicts: bool) -> dict[str, Any]:
    """Write the data, if the cluster has level 9. The fence needs `evicts`, which is slow."""
    if ((await client.cluster()).feature_level or 0) < 9:
        return {}
    await client.transact([TxAppend("orders", "once")], idempotency_key=GENERATED_KEY)
    await client.create_token("dropped", "read", expires_in_ms=1_000)
    producer_id, _ = await register(url, "evicted")
    for first in range(0, PRODUCERS_MAX if evicts else 0, 50):
        await asyncio.gather(*(register(url, f"p{first + number}") for number in range(50)))
    await asyncio.sleep(1.1)
    await client.create_token("successor", "read")
    await client.revoke_token("successor")
    return {"evicted": producer_id}


async def check(client: AsyncClient, url: str, producer_id: int) -> None:
    """Check that the node remembers the key, the token and the evicted producer."""
    retry = await client.transact([TxAppend("orders", "once")], idempotency_key=GENERATED_KEY)
    assert retry.duplicate
    await client.revoke_token("dropped")
    assert await register(url, "evicted") == (producer_id, 1)
