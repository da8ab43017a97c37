from __future__ import annotations

import asyncio

import pytest

from cute_logger.node.requests.reads import freshness
from cute_logger.replication.engine.engine import Engine

from ..conftest import node_config, serving

pytestmark = pytest.mark.slow

NAMES_REFUSED = [
    "a%20b",
    "a%2Fb",
    "%2e",
    "%2e%2e",
    "a" * 250,
    "a@00",
    "a@01",
    "a@0@0",
    "a@1000",
    "a@1@2",
    "%C3%A4",
    "%7Bx%7D",
    "a%00",
]


@pytest.mark.quick
async def test_create_returns_201_and_the_full_config(node) -> None:
    made = await node.call(
        "PUT", "/v1/streams/orders", status=201, json={"config": {"segment.bytes": "1MiB"}}
    )

    assert made["name"] == "orders"
    assert made["config"]["segment.bytes"] == 1 << 20
    assert made["config"]["retention.ms"] == -1
    assert made["high_watermark"] == made["log_start_offset"] == 0


@pytest.mark.quick
async def test_empty_body_means_all_defaults(node) -> None:
    made = await node.call("PUT", "/v1/streams/orders", status=201)
    assert made["config"]["max.message.bytes"] == 1 << 20


@pytest.mark.quick
async def test_system_streams_report_their_full_config(node) -> None:
    backup = {"name": "a", "url": "/backups", "index": 1, "bytes": 1}
    await node.call("POST", "/v1/backup", status=200, json=backup)
    made = await node.call("PUT", "/v1/streams/orders", status=201)
    (told, _) = (await node.call("GET", "/v1/streams", status=200))["streams"]
    assert told["name"] == "_backups"
    assert told["config"] == made["config"]
    assert told == await node.call("GET", "/v1/streams/_backups", status=200)


async def test_identical_create_returns_200(node) -> None:
    await node.create("orders", **{"max.message.bytes": 1000})
    await node.call(
        "PUT", "/v1/streams/orders", status=200, json={"config": {"max.message.bytes": "1000"}}
    )


async def test_capital_m_duration_is_accepted_only_for_an_existing_stream(node) -> None:
    in_m = {"config": {"retention.ms": "6M"}}
    problem = await node.refused("PUT", "/v1/streams/billing", "invalid_request", json=in_m)
    assert "minutes or months" in problem["detail"]
    await node.create("billing", **{"retention.ms": "6min"})
    await node.call("PUT", "/v1/streams/billing", status=200, json=in_m)


async def test_creation_config_of_an_older_stream_includes_newer_defaults(node) -> None:
    await node.replica.writes.create_stream("orders", {"retention.ms": 5000}, timeout_s=60)
    for size in (2000, 3000):
        changes = {"config": {"max.message.bytes": size}}
        await node.call("PATCH", "/v1/streams/orders", status=200, json=changes)
    same = {"config": {"retention.ms": 5000}}
    await node.call("PUT", "/v1/streams/orders", status=200, json=same)


async def test_repeated_create_succeeds_after_the_stream_was_altered(node) -> None:
    """A setting may match either its original or its current value, in any notation."""
    await node.create("orders", **{"retention.ms": "7d", "max.message.bytes": 5000})
    for retention in ("30d", "60d"):
        changes = {"retention.ms": retention, "retention.bytes": "1GiB"}
        await node.call("PATCH", "/v1/streams/orders", status=200, json={"config": changes})
    await node.restart()
    for retention in ("7d", 604_800_000, "168h", "60d"):
        config = {"retention.ms": retention, "max.message.bytes": "5000", "retention.records": -1}
        info = await node.call("PUT", "/v1/streams/orders", status=200, json={"config": config})
        assert info["config"]["retention.ms"] == 60 * 86_400_000
    wrong = {"retention.ms": "30d", "max.message.bytes": 5000, "cleanup.policy": "compact"}
    problem = await node.refused(
        "PUT", "/v1/streams/orders", "stream_exists", json={"config": wrong}
    )
    assert "retention.ms is 60d, not 30d" in problem["detail"]
    assert "cleanup.policy is delete, not compact" in problem["detail"]
    assert problem["differs"] == {
        "retention.ms": {"there": 60 * 86_400_000, "wanted": 30 * 86_400_000},
        "cleanup.policy": {"there": "delete", "wanted": "compact"},
    }


async def test_a_stream_older_than_a_setting_has_its_default(node) -> None:
    await node.replica.writes.create_stream("orders", {"retention.ms": 5}, timeout_s=60)
    await node.call("PUT", "/v1/streams/orders", status=200, json={"config": {"retention.ms": 5}})


async def test_create_with_a_different_config_returns_stream_exists(node) -> None:
    await node.create("orders")
    await node.refused(
        "PUT",
        "/v1/streams/orders",
        "stream_exists",
        json={"config": {"max.message.bytes": 1000}},
    )


@pytest.mark.parametrize("name", NAMES_REFUSED)
@pytest.mark.parametrize(
    ("method", "tail"), [("PUT", ""), ("GET", ""), ("DELETE", ""), ("GET", "/records")]
)
async def test_a_name_outside_of_the_pattern_is_refused(node, method, name, tail) -> None:
    problem = await node.refused(method, f"/v1/streams/{name}{tail}", "invalid_request")
    assert problem["field"] == "stream"


@pytest.mark.parametrize(("method", "tail"), [("PUT", ""), ("DELETE", ""), ("POST", "/records")])
async def test_system_streams_are_reserved(node, method, tail) -> None:
    await node.refused(method, f"/v1/streams/_offsets{tail}", "forbidden")


async def test_unimplemented_setting_is_refused(node) -> None:
    problem = await node.refused(
        "PUT", "/v1/streams/orders", "not_implemented", json={"config": {"durability": "relaxed"}}
    )
    assert (problem["status"], problem["field"]) == (501, "config.durability")
    assert "durability" in problem["detail"]
    assert "not implemented" in problem["detail"]
    await node.refused("GET", "/v1/streams/orders", "unknown_stream")


async def test_unknown_setting_suggests_the_closest_one(node) -> None:
    problem = await node.refused(
        "PUT", "/v1/streams/orders", "invalid_request", json={"config": {"retention.mss": 1}}
    )
    assert "'retention.ms'" in problem["detail"]


async def test_stream_info_reports_its_offsets(node) -> None:
    await node.create("orders")
    receipt = await node.append("orders", "a", "b")

    info = await node.call("GET", "/v1/streams/orders", status=200)

    assert set(info) == {
        "id",
        "name",
        "config",
        "log_start_offset",
        "high_watermark",
        "bytes",
        "segments",
        "last_timestamp",
    }
    assert info["high_watermark"] == 2
    assert info["last_timestamp"] == receipt["timestamp"]
    assert info["bytes"] > 0


async def test_the_list_has_every_stream(node) -> None:
    await node.create("orders")
    await node.create("payments")
    listed = await node.call("GET", "/v1/streams", status=200)
    assert [info["name"] for info in listed["streams"]] == ["orders", "payments"]


async def test_a_deleted_stream_is_gone(node) -> None:
    await node.create("orders")
    assert await node.call("DELETE", "/v1/streams/orders", status=204) == {}

    await node.refused("GET", "/v1/streams/orders", "unknown_stream")
    await node.refused("GET", "/v1/streams/orders/records", "unknown_stream")
    await node.refused("DELETE", "/v1/streams/orders", "unknown_stream")


async def test_a_producer_name_fences_its_older_epochs(node) -> None:
    first = await node.call("POST", "/v1/producers", status=200, json={"name": "billing"})
    second = await node.call("POST", "/v1/producers", status=200, json={"name": "billing"})
    other = await node.call("POST", "/v1/producers", status=200)

    assert second == {"id": first["id"], "epoch": first["epoch"] + 1}
    assert other["id"] != first["id"]


async def test_cluster_status_names_the_leader(node) -> None:
    status = await node.call("GET", "/v1/cluster", status=200)

    assert status["node"] == status["leader"] == "n1"
    assert status["term"] >= 1
    assert status["applied_index"] <= status["commit_index"]
    assert [member["id"] for member in status["nodes"]] == ["n1"]
    assert status["nodes"][0]["state"] == "leader"
    assert status["nodes"][0]["http"] == node.config.http_url


async def test_leadership_goes_to_known_nodes_only(node) -> None:
    problem = await node.refused(
        "POST", "/v1/cluster/leader", "invalid_request", json={"node": "n2"}
    )
    assert "'n1'" in problem["detail"]
    answer = await node.call("POST", "/v1/cluster/leader", status=200, json={"node": "n1"})
    assert answer == {"leader": "n1"}


async def test_a_node_that_leads_is_alive_and_ready(node) -> None:
    assert await node.call("GET", "/livez", status=200) == {"status": "alive"}
    assert await node.call("GET", "/readyz", status=200) == {"status": "ready"}
    await node.call("HEAD", "/readyz", status=200)


async def test_a_new_cluster_is_ready_only_once_it_has_its_feature_level(
    tmp_path, monkeypatch
) -> None:
    async with serving(node_config(tmp_path)) as node:
        with monkeypatch.context() as slow_disk:  # the term's first entry commits alone
            slow_disk.setattr(Engine, "_propose_id_and_level", lambda engine: None)
            await node.recover()
            await node.until(lambda: node.replica.reads.is_synced and node.replica.status.is_leader)
            problem = await node.refused("GET", "/readyz", "not_ready")
            assert problem["reason"] == "catching_up"
        await node.lead()
        await node.call("PUT", "/v1/streams/orders", status=201, json={"partitions": 2})


@pytest.mark.parametrize(
    ("method", "path", "body", "status"),
    [("PUT", "/v1/streams/orders", {"partitions": 2}, 201), ("GET", "/v1/log", None, 200)],
)
async def test_early_request_waits_for_the_feature_level_of_a_new_cluster(
    tmp_path, monkeypatch, method, path, body, status
) -> None:
    monkeypatch.setattr(freshness, "_START_S", 60)
    async with serving(node_config(tmp_path)) as node:
        with monkeypatch.context() as slow_disk:
            slow_disk.setattr(Engine, "_propose_id_and_level", lambda engine: None)
            await node.recover()
            await node.until(lambda: node.replica.reads.is_synced and node.replica.status.is_leader)
            request = asyncio.create_task(node.call(method, path, status=status, json=body))
            await asyncio.wait([request], timeout=0.1)
        await request
