"""Groups that leave partitions of a topic unread, in listings, notes and metrics."""

from __future__ import annotations

from typing import Any

import pytest

from cute_logger.client import AsyncClient, TxCommit
from cute_logger.node.http.handlers import group_details
from cute_logger.replication.api.monitoring import series_names
from cute_logger.replication.api.monitoring.applications import Applications
from cute_logger.replication.model.types import OffsetCommit
from cute_logger.replication.state.positions import PositionTable
from support.kafka import join_alone
from support.waiting import DEADLINE_S

from ..http.test_group_monitoring import series

pytestmark = pytest.mark.slow

GAUGE = "cute_group_unread_partitions"
WRITTEN = ["orders@1", "orders@2"]


@pytest.fixture
async def node(start_node: Any, request: pytest.FixtureRequest) -> Any:
    return await start_node(metrics_names_max=getattr(request, "param", 200))


@pytest.fixture(autouse=True)
async def orders(log: AsyncClient) -> None:
    """A topic whose last partition is empty; `billing` has read the first."""
    await log.create_stream("orders", partitions=4)
    for name in ("orders@0", *WRITTEN):
        await log.produce(name, "order")
    await log.commit_offset("billing", "orders@0", 1)


async def reported(node: Any, log: AsyncClient) -> dict[str, list[str]]:
    """Return each group's unread partitions, on which listing, gauge and notes must agree."""
    listed = {
        group.name: position.unread_partitions
        for group in await log.groups(waits=True)
        for position in group.streams
        if position.unread_partitions
    }
    assert await series(node, GAUGE) == {group: len(unread) for group, unread in listed.items()}
    notes = (await node.call("GET", "/v1/group-notes", status=200))["notes"]
    noted = {note["reason"].split()[1] for note in notes if note["code"] == "group_partitions"}
    assert noted == listed.keys()
    return listed


async def test_group_is_reported_until_it_reads_each_written_partition(node, log) -> None:
    assert await reported(node, log) == {"billing": WRITTEN}
    assert await series(node, "cute_group_backlog") == {"billing": 0}
    await log.trim("orders@2", 1)
    await log.lease("billing", "orders@1")
    assert await reported(node, log) == {"billing": ["orders@2"]}
    await log.commit_offset("billing", "@orders@2", 0)
    assert await reported(node, log) == {}
    await log.produce("orders@3", "order")
    assert await reported(node, log) == {"billing": ["orders@3"]}


async def test_commands_name_the_partitions_on_stderr(shell) -> None:
    note = "2 partitions of orders (orders@1, orders@2); to read all, pass orders and partition="
    for line in ("group show billing", "doctor"):
        done = await shell(line)
        assert note in done.stderr
        assert b"billing" not in done.stdout


async def test_piped_listings_name_the_partitions_without_reads(shell, monkeypatch) -> None:
    monkeypatch.delattr(Applications, "with_wait")
    for line, output in (
        ("group ls", b"billing\torders@0\t1\t1\t0\t-\t-\n"),
        ("group info billing", b"billing\torders@0\t1\t1\t0\t-\t-\n"),
        ("group show billing --json", b'{"orders@0": []}\n'),
    ):
        done = await shell(line)
        assert (done.code, done.stdout) == (0, output)
        assert "does not read 2 partitions of orders" in done.stderr


async def test_groups_that_chose_their_partitions_are_not_reported(node, log) -> None:
    await log.commit_offset("second-only", "orders@1", 0)
    for group, pattern in (("sampler", "@orders@0"), ("whole", "@ord*"), ("billing", "@stock")):
        await log.commit_offset(group, "orders@0", 1)
        await log.commit_offset(group, pattern, 0)
    await log.commit_offset("subscriber", "orders@0", 1)
    await join_alone(node.config.http, "subscriber", "orders")
    for group, partition in (("assigned", "orders"), ("assigned-third", "orders@2")):
        from_kafka = OffsetCommit(group, partition, 1, may_be_ahead=True)
        await node.replica.groups.commit_offset(from_kafka, timeout_s=DEADLINE_S)
    assert await reported(node, log) == {"billing": WRITTEN}
    await log.commit_offset("third-only", "orders@2", 0)
    assert await reported(node, log) == {}


async def test_jobs_on_all_partitions_are_not_reported_between_runs(
    node, log, shell, tmp_path
) -> None:
    async with log.consume("orders", group="billing", partition="all", until_empty=True) as records:
        assert [record.stream async for record in records]
    async with log.work("orders", group="packers", until_empty=True) as jobs:
        async for job in jobs:
            async with job:
                pass
    assert (await shell(f"history copy orders {tmp_path / 'history'}")).code == 0
    await log.produce("orders@3", "the first in its partition")
    assert await reported(node, log) == {}


@pytest.mark.parametrize("node", [1], indirect=True)
async def test_series_goes_to_a_loss_before_unread_partitions(node, log, monkeypatch) -> None:
    monkeypatch.setattr(series_names, "KEPT_S", 0)
    await log.delete_group("billing")
    await log.produce("stock", "item", create=True)
    await log.commit_offset("other", "stock", 0)
    assert await series(node, "cute_group_backlog") == {"other": 1}
    await log.commit_offset("billing", "orders@0", 1)
    assert await series(node, GAUGE) == {"billing": 2}
    await log.trim("stock", 1)
    assert await series(node, "cute_group_backlog") == {"other": 1}


@pytest.mark.parametrize("node", [2], indirect=True)
async def test_work_does_not_grow_with_groups_times_partitions(node, log, monkeypatch) -> None:
    group_count, partition_count = 100, 50
    for name in (await log.create_stream("wide", partitions=partition_count)).partitions:
        await log.produce(name, "record")
    await log.transact(commits=[TxCommit(f"g{n}", "wide@0", 1) for n in range(group_count)])
    lookups = []
    find = PositionTable.find
    monkeypatch.setattr(PositionTable, "find", lambda *args: lookups.append(args) or find(*args))
    monkeypatch.setattr(group_details, "NAMES_MAX", partition_count)
    assert len(await series(node, GAUGE)) == 2
    groups = await log.groups("g*", waits=True)
    assert sum(bool(group.streams[0].unread_partitions) for group in groups) == 2
    assert len(lookups) < group_count * partition_count / 2
