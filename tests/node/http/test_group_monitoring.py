"""Waiting times, losses and the series by name, on real nodes."""

from __future__ import annotations

import asyncio
import itertools
import time
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest
from prometheus_client.parser import text_string_to_metric_families

from cute_logger.client import AsyncClient, Record
from cute_logger.commands.health.diagnosis import assess_survey
from cute_logger.commands.health.survey import survey_cluster
from cute_logger.node.http.handlers import groups as group_handlers
from cute_logger.replication import replica
from cute_logger.replication.api.monitoring import figures, losses, series_names, waiting_times
from cute_logger.replication.api.monitoring.waiting_times import WaitingTimes
from cute_logger.replication.engine import engine
from cute_logger.replication.engine.health.clocks import Clocks
from support.background import until_settled
from support.kafka import join_alone, kafka
from support.waiting import DEADLINE_S

from ..conftest import leading, node_config

pytestmark = pytest.mark.slow

HOUR_MS = 3_600_000
WAIT = "cute_group_wait_seconds"
LOST = "cute_group_lost_records_total"
IDLE = "cute_group_idle_seconds"
OMITTED = "cute_metrics_names_omitted"


class Hours:
    """The nodes' wall time and log time, which a test advances by whole hours."""

    def __init__(self, patch: pytest.MonkeyPatch) -> None:
        self.passed = 0
        self._began_ms = int(time.time() * 1000)
        log_ms = Clocks.log_ms
        self._log_began_ms: int | None = None

        def log_time(clocks: Clocks) -> int:
            self._log_began_ms = self._log_began_ms or log_ms(clocks)
            return self._log_began_ms + self.passed * HOUR_MS

        patch.setattr(Clocks, "wall_ms", lambda _: self._began_ms + self.passed * HOUR_MS)
        patch.setattr(Clocks, "log_ms", log_time)

    def job_due_at(self, hour: int, key: bytes | None = None) -> Record:
        headers = {"cute-not-before": str(self._began_ms + hour * HOUR_MS)}
        return Record(b"job", key=key, headers=headers)


@pytest.fixture(autouse=True)
def hours(monkeypatch: pytest.MonkeyPatch) -> Hours:
    monkeypatch.setattr(replica, "CHECK_S", 0.02)
    monkeypatch.setattr(figures, "REFRESH_S", DEADLINE_S)
    monkeypatch.setattr(figures, "REFRESH_CPU_S", DEADLINE_S)
    monkeypatch.setattr(engine, "TICK_S", 0)  # each write must see the hours that have passed
    return Hours(monkeypatch)


@pytest.fixture
async def node(start_node: Any, request: pytest.FixtureRequest) -> Any:
    return await start_node(compaction_period=20, metrics_names_max=getattr(request, "param", 200))


@pytest.fixture
async def log(node: Any) -> AsyncIterator[AsyncClient]:
    async with AsyncClient([node.config.http_url]) as client:
        await client.create_stream("orders")
        yield client


async def series(node: Any, metric: str) -> dict[str, float]:
    """Return a metric's samples by their first label."""
    async with node.http.get(node.url("/metrics")) as response:
        families = text_string_to_metric_families(await response.text())
    samples = [sample for family in families for sample in family.samples if sample.name == metric]
    return {next(iter(sample.labels.values()), ""): sample.value for sample in samples}


async def waited_hours(node: Any) -> dict[str, float]:
    """Return each group's wait, on which the metrics and the listing must agree."""
    scraped = await series(node, WAIT)
    listing = await node.call("GET", "/v1/groups?waits=1", status=200)
    assert scraped == {
        group["name"]: max(position["wait_ms"] for position in group["streams"]) / 1000
        for group in listing["groups"]
    }
    return {group: seconds / 3600 for group, seconds in scraped.items()}


async def lost_records(node: Any) -> dict[str, float]:
    await node.until(lambda: not node.replica.applications._removals.is_counting)
    return {group: count for group, count in (await series(node, LOST)).items() if count}


async def work(node: Any, **body: Any) -> dict[str, Any]:
    return await node.call("POST", "/v1/groups/workers/streams/orders/jobs", status=200, json=body)


async def compact(log: AsyncClient, hours: Hours, offsets_left: list[int]) -> None:
    async with asyncio.timeout(DEADLINE_S):
        while [record.offset for record in await log.read("state", offset=0)] != offsets_left:
            hours.passed += 1
            await asyncio.sleep(0.02)


# ---- waiting time


@pytest.mark.quick
async def test_wait_counts_from_the_append_of_the_first_unread_record(node, log, hours) -> None:
    await log.commit_offset("billing", "orders", 0)
    hours.passed = 5
    assert await waited_hours(node) == {"billing": 0}
    await log.produce("orders", "old", timestamp="2020-01-01T00:00:00Z")
    hours.passed = 7
    await log.produce("orders", "new")
    hours.passed = 8
    await log.commit_offset("billing", "orders", 0)
    assert await waited_hours(node) == {"billing": 3}
    await node.restart()
    assert (await log.group("billing", waits=True)).streams[0].wait_ms == 3 * HOUR_MS
    await log.trim("orders", 1)
    assert await waited_hours(node) == {"billing": 1}
    await log.trim("orders", 2)
    assert await waited_hours(node) == {"billing": 0}


async def test_partitions_are_folded_and_the_worst_counts(node, log, hours) -> None:
    await log.create_stream("clicks", partitions=3)
    for name in "clicks@2", "clicks@1":
        await node.append(name, "a", "b")
        await log.commit_offset("statistics", name, 1)
        await log.lease("statistics", name, member="one", ttl_ms=10 * HOUR_MS)
        hours.passed += 1
    assert await waited_hours(node) == {"statistics": 2}
    assert await series(node, "cute_group_backlog") == {"statistics": 2}
    assert await series(node, "cute_group_members") == {"statistics": 1}
    assert await series(node, "cute_stream_records_total") == {"clicks": 4, "orders": 0}
    size = sum(stream.bytes for stream in await log.streams())
    assert await series(node, "cute_stream_size_bytes") == {"clicks": size, "orders": 0}
    assert await series(node, OMITTED) == {"groups": 0, "streams": 0}
    hours.passed = 20
    assert await series(node, "cute_group_members") == {"statistics": 0}
    await log.delete_stream("clicks")
    assert await series(node, WAIT) == {}


async def test_a_job_waits_from_its_due_time_through_retries(node, log, hours) -> None:
    await log.produce("orders", [hours.job_due_at(4, b"k"), Record(b"blocked", key=b"k")])
    assert not (await work(node, take=1))["jobs"]
    hours.passed = 3
    assert await waited_hours(node) == {"workers": 0}
    hours.passed = 5
    taken = await work(node, take=1, member="w1")
    assert await waited_hours(node) == {"workers": 1}
    assert await series(node, "cute_group_backlog") == {"workers": 2}
    assert await series(node, "cute_group_members") == {"workers": 1}
    await work(node, failed=[{"lease": taken["lease"], "offsets": [0], "delay_ms": 9 * HOUR_MS}])
    hours.passed = 6
    assert await waited_hours(node) == {"workers": 2}
    assert await series(node, "cute_group_members") == {"workers": 0}


async def test_an_idle_worker_is_a_member(node, log) -> None:
    poll = asyncio.create_task(work(node, take=1, member="w1", wait_ms=30_000))
    await node.until(lambda: node.replica.groups.position_count("workers"))
    assert await series(node, "cute_group_members") == {"workers": 1}
    await log.produce("orders", "job")
    await poll


async def test_kafka_members_count_in_the_streams_that_they_subscribe_to(node, log) -> None:
    for group, topic in ("reading", "orders"), ("moved", "orders-2"):
        await log.commit_offset(group, "orders", 0)
        await join_alone(node.config.http, group, topic)
    assert await series(node, "cute_group_members") == {"reading": 1, "moved": 0}


async def test_a_member_between_two_scrapes_resets_the_idle_time(node, log, hours) -> None:
    await log.produce("orders", ["a", "b"])
    for group in "consumer", "kafka":
        await log.commit_offset(group, "orders", 0)
    await work(node, take=1, member="w1")
    hours.passed = 1
    assert await series(node, IDLE) == {"consumer": 3600, "kafka": 3600, "workers": 3600}
    for hour in 2, 3:
        hours.passed = hour
        await log.release_lease(await log.lease("consumer", "orders"))
        await join_alone(node.config.http, "kafka", "orders")
        async with kafka(node.config.http) as connection:
            member = {"member": "", "instance": "only", "reason": None}
            await connection.ask("LeaveGroup", group="kafka", members=[member])
        assert await series(node, IDLE) == {"consumer": 0, "kafka": 0, "workers": hour * 3600}
    hours.passed = 4
    await log.trim("orders", 1)
    assert await series(node, IDLE) == {"consumer": 3600, "kafka": 3600, "workers": 4 * 3600}


async def test_a_pattern_waits_for_its_oldest_retained_record(node, log, hours) -> None:
    await log.commit_offset("audit", "@chat-*", 0)
    for name in "orders", "chat-2", "chat-1":
        receipt = await log.produce(name, "a", create=True)
        hours.passed += 1
    assert await waited_hours(node) == {"audit": 2}
    assert await series(node, "cute_group_backlog") == {}
    await log.delete_stream("chat-2")
    assert await waited_hours(node) == {"audit": 1}
    await log.commit_offset("audit", "@chat-*", receipt.index)
    assert await waited_hours(node) == {"audit": 0}


async def test_no_wait_is_computed_unless_requested(node, log, monkeypatch) -> None:
    monkeypatch.delattr(WaitingTimes, "first_unprocessed")
    await log.produce("orders", "a")
    await log.commit_offset("billing", "orders", 0)
    await log.cluster()
    assert (await log.groups())[0].streams[0].wait_ms is None
    assert "wait_ms" not in (await node.call("GET", "/v1/groups/billing", status=200))["streams"][0]


async def test_a_hung_read_keeps_the_previous_wait(node, log, hours, monkeypatch) -> None:
    await log.produce("orders", ["a", "b", "c"])
    for group in "moving", "stuck":
        await log.commit_offset(group, "orders", 0)
    hours.passed = 1
    assert await waited_hours(node) == {"moving": 1, "stuck": 1}
    monkeypatch.setattr(figures, "REFRESH_S", 0.01)
    monkeypatch.setattr(node.replica.reads, "batches", lambda *_: asyncio.Event().wait())
    await log.commit_offset("moving", "orders", 1)
    await log.commit_offset("new", "orders", 2)
    hours.passed = 2
    assert await series(node, WAIT) == {"moving": 3600, "stuck": 7200}


async def test_pairs_beyond_a_refresh_take_turns(node, log, hours, monkeypatch) -> None:
    monkeypatch.setattr(figures, "REFRESH_ROWS", 1)
    await log.produce("orders", "a")
    for group in "ab":
        await log.commit_offset(group, "orders", 0)
    for expected in {"a": 3600}, {"a": 7200, "b": 7200}, {"a": 0, "b": 10800}:
        hours.passed += 1
        assert await series(node, WAIT) == expected
        await log.commit_offset("a", "orders", 1)


async def test_the_oldest_partition_is_read_if_the_time_is_short(
    node, log, hours, monkeypatch
) -> None:
    await log.create_stream("clicks", partitions=3)
    partitions = "clicks@2", "clicks@1"
    for name in partitions * 2:
        await node.append(name, "a")
        await log.commit_offset("statistics", name, 0)
        hours.passed += 1
    assert await waited_hours(node) == {"statistics": 4}
    for name in partitions:
        await log.commit_offset("statistics", name, 1)
    monkeypatch.setattr(waiting_times, "thread_time", itertools.count().__next__)
    monkeypatch.setattr(figures, "REFRESH_CPU_S", 1)  # one read
    assert await series(node, WAIT) == {"statistics": 2 * 3600}


async def test_a_long_listing_has_waits_for_its_first_positions(log, monkeypatch) -> None:
    monkeypatch.setattr(group_handlers, "_WAITS_MAX", 2)
    for group in "abc":
        await log.commit_offset(group, "orders", 0)
    assert [group.streams[0].wait_ms for group in await log.groups(waits=True)] == [0, 0, None]
    assert (await log.groups("c", waits=True))[0].streams[0].wait_ms == 0


async def test_retention_used_is_the_largest_share(node, log, hours) -> None:
    await log.produce("orders", ["x" * 100] * 10)
    await log.commit_offset("billing", "orders", 2)
    hours.passed = 1
    size = (await log.stream("orders")).bytes
    for setting, limit, share in [
        ("retention.ms", 10 * HOUR_MS, 0.1),
        ("retention.records", 40, 0.2),
        ("retention.bytes", size, 0.8),
    ]:
        await log.alter_stream("orders", {setting: limit})
        assert await series(node, "cute_group_retention_used") == {"billing": pytest.approx(share)}


# ---- losses


async def test_a_trim_counts_each_kind_of_loss_once(node, log, caplog) -> None:
    indexes = [(await log.produce("orders", "a")).index for _ in range(10)]
    await log.commit_offset("behind", "orders", 2)
    await log.commit_offset("ahead", "orders", 8)
    await log.commit_offset("pattern", "@ord*", indexes[3])
    await log.commit_offset("elsewhere", "@chat-*", indexes[3])
    await log.lease("starting", "orders")
    taken = await work(node, take=3)
    await work(node, done=[{"lease": taken["lease"], "offsets": [1]}])
    await log.trim("orders", 5)
    assert await lost_records(node) == {"behind": 3, "pattern": 1, "workers": 4}

    def logged() -> list[tuple[str, int]]:
        lines = (line for line in caplog.records if line.name == losses.logger.name)
        return sorted((line.group, line.records) for line in lines)

    await node.until(lambda: logged() == [("behind", 3), ("pattern", 1), ("workers", 4)])
    await log.commit_offset("late", "orders", 0)
    await log.trim("orders", 7)
    await log.commit_offset("behind", "orders", 10)
    assert await lost_records(node) == {"behind": 5, "late": 2, "pattern": 3, "workers": 6}
    await log.delete_group("behind")
    await log.commit_offset("behind", "orders", 10)
    assert "behind" not in await lost_records(node)
    await log.delete_stream("orders")
    assert await lost_records(node) == {"pattern": 6}


async def test_a_loss_is_shown_only_in_its_partition(node, log) -> None:
    await log.create_stream("clicks", partitions=3)
    for name in "clicks@1", "clicks@2":
        await node.append(name, "a")
        await log.commit_offset("statistics", name, 0)
    await log.trim("clicks@2", 1)
    await log.commit_offset("statistics", "clicks@2", 1)
    assert await lost_records(node) == {"statistics": 1}
    positions = (await log.group("statistics", waits=True)).streams
    assert [each.stream for each in positions if each.has_lost_records] == ["clicks@2"]


async def test_the_loss_of_a_pattern_is_read_from_the_file(node, log) -> None:
    indexes = [(await log.produce("orders", ["a", "b"])).index for _ in range(10)]
    await log.commit_offset("audit", "@ord*", indexes[2])
    await node.restart()
    await until_settled(node.replica)
    await log.trim("orders", 15)
    assert await lost_records(node) == {"audit": 9}
    await node.restart()
    await log.trim("orders", 20)
    assert await lost_records(node) == {"audit": 5}


async def test_compaction_is_no_loss(node, log, hours) -> None:
    config = {"cleanup.policy": "compact", "min.cleanable.dirty.ratio": "0.01"}
    await log.create_stream("state", config | {"max.compaction.lag.ms": 1})
    await log.commit_offset("table", "state", 0)
    await log.produce("state", [Record(b"v", key=key.encode()) for key in "aabbb"])
    await compact(log, hours, [1, 4])
    assert await lost_records(node) == {}
    assert await waited_hours(node) == {"table": hours.passed}
    assert (await log.group("table", waits=True)).streams[0].has_lost_records is False
    await log.trim("state", 5)
    assert await lost_records(node) == {"table": 2}


async def test_a_new_leader_continues_the_wait_and_reports_no_loss(cluster, hours) -> None:
    leader, successor, _ = cluster
    async with AsyncClient([node.config.http_url for node in cluster]) as log:
        await log.produce("orders", ["a", "b"], create=True)
        await log.commit_offset("billing", "orders", 0)
        await log.trim("orders", 1)
    hours.passed = 1
    assert await lost_records(leader) == {"billing": 1}
    for old, new in (leader, successor), (successor, leader):
        assert await series(new, WAIT) == await series(new, "cute_stream_records_total") == {}
        await old.replica.members.hand_off_leadership(new.config.id, timeout_s=DEADLINE_S)
        await new.until(new.replica.writes.knows_all)
        assert await waited_hours(new) == {"billing": 1}
        assert await lost_records(new) == {}
        await old.until(lambda old=old: not old.replica.applications._losses.totals)


# ---- the bound, and tokens


@pytest.mark.parametrize("node", [2], indirect=True)
async def test_a_name_keeps_its_series_for_an_hour_and_while_it_waits(
    node, log, hours, monkeypatch
) -> None:
    await log.produce("orders", "a")
    await log.produce("small", "a", create=True)
    await log.commit_offset("idle", "orders", 1)
    await log.commit_offset("waiting", "orders", 0)
    assert set(await series(node, WAIT)) == {"idle", "waiting"}
    await log.produce("large", ["a"] * 100, create=True)
    for group in "third", "fourth":
        await log.commit_offset(group, "large", 0)
    hours.passed = 1
    assert set(await series(node, WAIT)) == {"idle", "waiting"}
    assert set(await series(node, "cute_stream_size_bytes")) == {"orders", "small"}
    assert await series(node, OMITTED) == {"groups": 2, "streams": 1}
    assert await series(node, "cute_group_lag_max") == {"": 100}
    monkeypatch.setattr(series_names, "KEPT_S", 0)
    assert set(await series(node, WAIT)) == {"waiting", "third"}
    assert "large" in await series(node, "cute_stream_size_bytes")


@pytest.mark.parametrize("node", [4], indirect=True)
@pytest.mark.parametrize("had_series", [False, True])
async def test_abandoned_groups_leave_half_of_the_series_to_others(
    node, log, hours, monkeypatch, had_series
) -> None:
    monkeypatch.setattr(series_names, "KEPT_S", 0)
    await log.produce("orders", "a")
    for number in range(6):
        await log.commit_offset(f"abandoned-{number}", "orders", 0)
    if had_series:
        assert len(await series(node, WAIT)) == 4
    hours.passed = 8 * 24
    assert len(await series(node, WAIT)) == (4 if had_series else 2)
    await log.produce("mails", "a", create=True)
    for group in "abc":
        await log.commit_offset(group, "mails", 0)
    hours.passed += 1
    assert sorted((await series(node, WAIT)).values()) == [3600] * 2 + [hours.passed * 3600] * 2


async def test_a_token_sees_only_its_own_names(tmp_path: Path, hours) -> None:
    secret = tmp_path / "root-token"
    secret.write_text(root := "0123456789abcdef" * 4)
    secret.chmod(0o600)
    async with leading(node_config(tmp_path, root_token_file=str(secret))) as node:
        async with AsyncClient([node.config.http_url], token=root) as log:
            for name in "orders", "salaries":
                await log.produce(name, "a", create=True)
            positions = {
                "a1": "orders",
                "a2": "@orders",
                "a3": "salaries",
                "a4": "@*",
                "b": "orders",
            }
            for group, name in positions.items():
                await log.commit_offset(group, name, 0)
            token = await log.create_token("shop", "read", streams=["orders"], groups=["a*"])
        hours.passed = 1
        node.http.headers["Authorization"] = f"Bearer {token}"
        assert await waited_hours(node) == {"a1": 1, "a2": 1}
        assert await series(node, "cute_stream_records_total") == {"orders": 1}
        notes = (await node.call("GET", "/v1/group-notes", status=200))["notes"]
        assert sorted(note["reason"].split()[1] for note in notes) == ["a1", "a2"]


# ---- notes


@pytest.mark.parametrize("node", [0], indirect=True)
async def test_doctor_has_notes_even_without_the_series(node, log, hours) -> None:
    before = assess_survey(await survey_cluster([node.config.http_url]))
    await log.create_stream("short", {"retention.records": 5})
    for group, name in {"stuck": "orders", "near": "short", "lost": "cut", "reset": "cut"}.items():
        await log.produce(name, ["a"] * 4, create=True)
        await log.commit_offset(group, name, 0)
    await log.commit_offset("healthy", "cut", 8)
    await log.trim("cut", 8)
    await log.commit_offset("reset", "cut", 8)
    hours.passed = 1
    assert await lost_records(node) == await series(node, OMITTED) == {}
    after = assess_survey(await survey_cluster([node.config.http_url]))
    assert after.findings == before.findings
    assert [(note.code, note.reason.split()[1]) for note in after.notes] == [
        ("group_gap", "lost"),
        ("group_gap", "reset"),
        ("group_retention", "near"),
        ("group_waiting", "stuck"),
    ]
    assert "offset 0 of orders unprocessed for 60 min, and has no members" in after.notes[-1].reason


async def test_notes_never_use_an_earlier_measurement(node, log, hours, monkeypatch) -> None:
    await log.produce("orders", "a")
    for group in "ab":
        await log.commit_offset(group, "orders", 0)
    assert (await node.call("GET", "/v1/group-notes", status=200))["notes"] == []
    hours.passed = 1
    await log.produce("orders", "b")
    for group in "ab":
        await log.commit_offset(group, "orders", 1)
    monkeypatch.setattr(figures, "REFRESH_ROWS", 1)
    assert (await node.call("GET", "/v1/group-notes", status=200))["notes"] == []
