"""An append with `if_route` is stored only while its topic has that route."""

from __future__ import annotations

import asyncio

import pytest

from .helpers import RECORDS, STREAM, alter, append, create_topic, ends, keyed

pytestmark = pytest.mark.slow

PARTITION = f"{STREAM}@0/records"


@pytest.fixture(params=["node", "cluster"])
def layout(request: pytest.FixtureRequest) -> str:
    return request.param


async def routed_path(node) -> str:
    routing = await node.call("POST", f"{STREAM}/partitioner", status=200)
    return f"{PARTITION}?if_route={routing['route_id']}"


async def reason_of(node, path: str) -> str:
    problem = await node.call("POST", path, status=400, json=keyed("k"))
    assert (problem["code"], problem["stream"]) == ("partition_required", "orders")
    return problem["reason"]


@pytest.mark.parametrize("before", [1, 3])
async def test_route_ends_with_its_partitions_hash_or_topic(entry, before: int) -> None:
    await create_topic(entry, before)
    path = await routed_path(entry)
    once = {"json": keyed("k"), "headers": {"Idempotency-Key": "once"}}
    await entry.call("POST", path, status=200, **once)
    await alter(entry, config={"retention.ms": 10**9})
    await entry.call("POST", path, status=200, json=keyed("k"))

    await alter(entry, partitions=4)
    assert await reason_of(entry, path) == "added_partitions"
    assert (await entry.call("POST", path, status=200, **once))["duplicate"]

    path = await routed_path(entry)
    await alter(entry, config={"partitioner": "crc32"})
    assert await reason_of(entry, path) == "changed_route"

    path = await routed_path(entry)
    await entry.call("DELETE", STREAM, status=204)
    await entry.refused("POST", path, "unknown_stream", json=keyed("k"))
    await create_topic(entry, 4, partitioner="crc32")
    assert await routed_path(entry) != path
    assert await reason_of(entry, path) == "changed_route"


async def test_append_behind_a_recreation_in_flight_is_refused(node) -> None:
    await create_topic(node)
    path, writes = await routed_path(node), node.replica.writes
    _, _, reason = await asyncio.gather(
        writes.delete_stream("orders", timeout_s=60),
        writes.create_stream("orders", {}, partitions=3, timeout_s=60),
        reason_of(node, path),
    )
    assert (reason, ends(node)) == ("changed_route", [0, 0, 0])


async def test_idempotency_key_with_a_route_counts_in_its_partition(node) -> None:
    await create_topic(node)
    path, headers = await routed_path(node), {"Idempotency-Key": "once"}
    await append(node, "orders@1", keyed("k"), headers=headers)
    await node.call("POST", path, status=200, json=keyed("k"), headers=headers)
    assert ends(node) == [1, 1, 0]


async def test_route_needs_a_partition_and_a_batch(entry) -> None:
    await create_topic(entry)
    path = await routed_path(entry)
    for wrong in path.replace(PARTITION, RECORDS), f"{PARTITION}?if_route=":
        await entry.refused("POST", wrong, "invalid_request", json=keyed("k"))
    headers = {"Content-Type": "text/plain"}
    await entry.refused("POST", path, "invalid_request", data=b"a line", headers=headers)
    assert await reason_of(entry, f"{PARTITION}?if_route=other") == "changed_route"


async def test_restored_topic_has_a_new_route(node, shell, tmp_path) -> None:
    await create_topic(node)
    path = await routed_path(node)
    for line in (
        f"backup create {tmp_path}/backups",
        "stream rm orders --yes",
        f"backup restore-stream {tmp_path}/backups orders",
    ):
        assert (await shell(line)).code == 0
    assert await routed_path(node) != path
    assert await reason_of(node, path) == "changed_route"
