"""A duplicate gets its original receipt, even if new appends are being refused."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Any

import pytest

from cute_logger.storage.filesystem import OS_FILES
from support.door import RECEIPT, append, batch, door

pytestmark = pytest.mark.slow

STREAM = "/v1/streams/orders"
RECORDS = f"{STREAM}/records"
TX = "/v1/tx"
ONCE = {"Idempotency-Key": "once"}

Change = Callable[[Any], Awaitable[None]]


async def _limit_is_lowered(node: Any) -> None:
    await node.call("PATCH", STREAM, status=200, json={"config": {"max.message.bytes": 2}})


async def _keys_are_needed(node: Any) -> None:
    await node.call("PATCH", STREAM, status=200, json={"config": {"cleanup.policy": "compact"}})


async def _the_index_is_gone(node: Any) -> None:
    await node.call("DELETE", f"{STREAM}/indexes/user", status=204)


async def _all_was_trimmed(node: Any) -> None:
    await node.call("POST", f"{STREAM}/trim", status=200, json={"before": 2})


CHANGES = (_limit_is_lowered, _keys_are_needed, _the_index_is_gone, _all_was_trimmed)


@pytest.fixture
def fill_disk(monkeypatch: pytest.MonkeyPatch) -> Callable[[Any], Awaitable[None]]:
    """A function that makes all disks appear full, and returns once the node has noticed."""

    async def fill(node: Any) -> None:
        reserve = node.config.disk_reserve
        monkeypatch.setattr(type(OS_FILES), "free_bytes", lambda _, path: reserve // 2)
        other = {"records": [{"value": "new"}]}
        while True:
            async with node.http.post(node.url(RECORDS), json=other) as response:
                if response.status == 507:
                    return

    return fill


async def test_duplicate_gets_its_original_receipt_over_http(node: Any, fill_disk: Change) -> None:
    await node.create("orders")
    await node.call(
        "PUT", f"{STREAM}/indexes/user", status=201, json={"kind": "btree", "on": "header:user"}
    )
    nobody = {"index": "user", "eq": "me", "after": -1}
    conditions = {"unchanged": {"key": "k", "since": -1}, "no_match": nobody, "offset": 0}
    sent = {"records": [{"value": "value"}], "if": conditions}
    numbered = {"records": [{"value": "again"}], "producer": {"id": 1, "epoch": 0, "sequence": 0}}
    tx = {"appends": [{"stream": "orders", "records": [{"value": "in all"}]}]}
    calls = [(RECORDS, sent, ONCE), (RECORDS, numbered, {}), (TX, tx, ONCE)]
    first = [
        await node.call("POST", path, status=200, json=body, headers=headers)
        for path, body, headers in calls
    ]
    for change in (*CHANGES, fill_disk):
        await change(node)
        for (path, body, headers), receipt in zip(calls, first, strict=True):
            again = await node.call("POST", path, status=200, json=body, headers=headers)
            assert again["duplicate"], change.__name__
            assert again["index"] == receipt["index"]
    await node.refused("POST", RECORDS, "disk_full", json=sent, headers={"Idempotency-Key": "2"})


async def test_duplicate_gets_its_original_receipt_over_frames(
    node: Any, fill_disk: Change
) -> None:
    await node.create("orders")
    async with door(node.config.http) as end:
        await end.frame()
        end.send(append(1, batch(b"value"), idempotency_key="once"))
        assert (await end.frame()).kind == RECEIPT
        for change in (_limit_is_lowered, _keys_are_needed, fill_disk):
            await change(node)
            end.send(append(2, batch(b"value"), idempotency_key="once"))
            assert (await end.frame()).kind == RECEIPT, change.__name__


async def test_duplicate_gets_its_original_receipt_on_a_follower(
    cluster: list[Any], fill_disk: Change
) -> None:
    leader, follower, _ = cluster
    await leader.create("orders")
    receipt = await leader.append("orders", "value", headers=ONCE)
    await _limit_is_lowered(leader)
    await fill_disk(leader)
    again = await follower.append("orders", "value", headers=ONCE)
    assert again == receipt | {"duplicate": True}
