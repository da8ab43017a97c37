"""A follower that is behind serves no read that was promised a later state."""

from __future__ import annotations

import pytest

from cute_logger.client import AsyncClient
from cute_logger.node.requests.admission.access import Access
from cute_logger.node.requests.reads import freshness

pytestmark = pytest.mark.slow

RECORDS = "/v1/streams/orders/records"
OFFSET = "/v1/groups/billing/streams/orders/offset"


def stay_behind(follower, patch: pytest.MonkeyPatch) -> None:
    """Keep `follower` from applying entries until a read waits for them."""
    machine, reads = follower.replica._engine.machine, follower.replica.reads
    wait_applied = reads.wait_applied
    hold = pytest.MonkeyPatch()
    hold.setattr(machine, "ready", lambda: False)

    async def catch_up(index: int, *, timeout_s: float) -> None:
        hold.undo()
        await wait_applied(index, timeout_s=timeout_s)

    patch.setattr(reads, "wait_applied", catch_up)


async def test_reads_wait_for_a_follower_that_is_behind(cluster, monkeypatch) -> None:
    leader, follower, _ = cluster
    for limit in ("_SECOND_CHECK_S", "_DOUBT_S"):
        monkeypatch.setattr(freshness, limit, 60)
    monkeypatch.setattr(freshness, "LEVEL_TIMEOUT_S", 60)

    stay_behind(follower, monkeypatch)
    await leader.create("orders")
    assert (await follower.read("orders", consistency="local"))["high_watermark"] == 0

    stay_behind(follower, monkeypatch)
    await leader.append("orders", "a")
    stale = await follower.read("orders", consistency="local")
    assert stale["high_watermark"] == 0, "the follower is not behind"
    assert (await follower.read("orders", consistency="linearizable"))["high_watermark"] == 1

    stay_behind(follower, monkeypatch)
    receipt = await leader.append("orders", "b")
    assert (await follower.read("orders", after=receipt["index"]))["high_watermark"] == 2

    stay_behind(follower, monkeypatch)
    await leader.append("orders", "c", headers={"Idempotency-Key": "c"})
    found = await follower.call("GET", "/v1/streams/orders/idempotency/c", status=200)
    assert found["first_offset"] == 2

    stay_behind(follower, monkeypatch)
    await leader.call("PUT", OFFSET, status=200, json={"offset": 3})
    await follower.call("GET", OFFSET, status=200)


async def test_leader_that_is_cut_off_refuses_linearizable_reads(cluster, monkeypatch) -> None:
    """The others may have a new leader, which has acknowledged more."""
    leader = cluster[0]
    await leader.create("orders")
    monkeypatch.setattr(freshness, "LEVEL_TIMEOUT_S", 0.2)
    monkeypatch.setattr(leader.replica._engine.core, "receive", lambda *_: None)
    assert (await leader.read("orders", consistency="local"))["records"] == []
    assert leader.replica.status.is_leader
    await leader.refused("GET", f"{RECORDS}?consistency=linearizable", "no_leader")


async def test_index_that_takes_long_is_refused_only_if_the_leader_lacks_it_too(
    cluster, monkeypatch
) -> None:
    leader, follower, _ = cluster
    monkeypatch.setattr(freshness, "_DOUBT_S", 0)
    monkeypatch.setattr(freshness, "LEVEL_TIMEOUT_S", 60)
    await leader.create("orders")
    stay_behind(follower, monkeypatch)
    index = (await leader.append("orders", "a"))["index"]
    assert (await follower.read("orders", after=index))["high_watermark"] == 1
    await follower.refused("GET", RECORDS, "not_caught_up", params={"after": index + 1000})


@pytest.mark.parametrize("size", [1, 500_000], ids=["relay", "http"])
async def test_write_is_readable_at_the_follower_that_forwarded_it(
    cluster, monkeypatch, size: int
) -> None:
    _, follower, _ = cluster
    monkeypatch.setattr("cute_logger.node.http.own_writes.APPLIED_S", 60)
    await follower.create("orders")
    await follower.read("orders", consistency="linearizable")  # a missing stream makes it catch up
    stay_behind(follower, monkeypatch)
    await follower.append("orders", "a" * size)
    assert (await follower.read("orders", consistency="local"))["high_watermark"] == 1


async def test_new_token_is_valid_at_a_follower_that_is_behind(cluster, monkeypatch) -> None:
    leader, follower, _ = cluster
    monkeypatch.setattr(freshness, "_SECOND_CHECK_S", 60)
    for node in cluster:
        node.context.access = Access(["the-root-token"], node.context.live_replica)
    stay_behind(follower, monkeypatch)
    async with AsyncClient([leader.config.http_url], token="the-root-token") as admin:
        token = await admin.create_token("shop", "read")
    headers = {"Authorization": f"Bearer {token}"}
    await follower.call("GET", "/v1/streams", status=200, headers=headers)
