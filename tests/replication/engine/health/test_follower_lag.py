"""The leader reports how much data would be lost if only one follower survived."""

from __future__ import annotations

import time
from types import SimpleNamespace
from typing import Any

import pytest

from cute_logger.replication.config import Limits
from cute_logger.replication.engine.health.follower_lag import MARKS_MAX, PRECISION, FollowerLag
from cute_logger.replication.model.cluster_status import NodeStatus
from cute_logger.replication.replica import Replica
from cute_logger.replication.runtime import clock
from support.replicas import Cluster, MakeCluster
from support.waiting import until

pytestmark = pytest.mark.slow

SMALL_LOG = Limits(wal_segment_bytes=1 << 16, wal_retain_bytes=1 << 16, checkpoint_bytes=1 << 16)


def seen(node: Replica, peer: str = "n4") -> NodeStatus:
    return next(each for each in node.status.cluster().nodes if each.id == peer)


async def with_learner(make_cluster: MakeCluster, limits: Limits | None = None) -> Cluster:
    cluster = await make_cluster(limits=limits)
    await cluster.start_new("n4")
    leader = await cluster.leader()
    await leader.members.add("n4", cluster.addresses["n4"], "learner", timeout_s=60)
    await cluster.append(b"shared")
    await cluster.values("n4")
    await until(lambda: seen(leader).behind_bytes == 0, "the learner to have all")
    return cluster


async def test_every_leader_knows_what_a_silent_learner_lacks(make_cluster: MakeCluster) -> None:
    """This also holds beyond the retained log, and after each voter has restarted."""
    began = time.monotonic()
    cluster = await with_learner(make_cluster, SMALL_LOG)
    leader = await cluster.leader()
    assert (seen(leader).behind_ms, seen(leader, leader.id).behind_ms) == (0, None)
    await cluster.crash("n4")
    first, *_ = [await cluster.append(bytes(50_000)) for _ in range(20)]

    async def check() -> None:
        leader = await cluster.leader()
        await until(lambda: (seen(leader).behind_bytes or 0) > 800_000, "the bytes to be counted")
        await until(lambda: seen(leader).behind_ms, "the time to be counted")
        assert (seen(leader).behind_ms or 0) <= 1000 * (time.monotonic() - began)
        assert (seen(leader).behind_bytes or 0) < 1_200_000
        assert 0 < (seen(leader).match_index or 0) < first.index

    def remembers(name: str) -> bool:
        marks = cluster.running[name]._engine.background.lag._marks
        return bool(marks) and marks[0].first_index <= first.index

    await check()
    lags = [node._engine.background.lag for node in cluster.running.values()]
    await until(lambda: all(lag._has.get("n4") for lag in lags), "all to know what n4 has")
    for name in cluster.initial_members:
        await cluster.stop(name)
        await cluster.start(name)
        await until(lambda name=name: remembers(name), "the leader's report")
    await check()
    await cluster.start("n4")
    leader = await cluster.leader()
    await until(lambda: (seen(leader).behind_ms, seen(leader).behind_bytes) == (0, 0), "catch-up")


async def test_a_voter_that_crashed_does_not_take_old_entries_for_new(
    make_cluster: MakeCluster,
) -> None:
    """The voter's checkpoint predates the partition, so it commits the later entries again."""
    cluster = await with_learner(make_cluster)
    await cluster.crash("n4")
    await cluster.append(b"lost")
    leader = await cluster.leader()
    await until(lambda: (seen(leader).behind_ms or 0) > 2_500, "the copy to age")
    name = next(each for each in cluster.running if each != leader.id)
    await cluster.crash(name)
    restarted_at = clock.now()
    await cluster.start(name)
    lag, has = cluster.running[name]._engine.background.lag, seen(leader).match_index or 0

    def remembers() -> bool:
        marks = [mark for mark in lag._marks if mark.first_index <= has + 1]
        return bool(marks) and marks[-1].at < restarted_at

    await until(remembers, "the leader's report", 20)


async def test_leaderless_node_measures_lag_from_the_last_leader(make_cluster: MakeCluster) -> None:
    began = time.monotonic()
    cluster = await with_learner(make_cluster)
    for name in cluster.initial_members:
        await cluster.crash(name)
    status = cluster.running["n4"].status
    await until(lambda: status.leader_id is None and status.lag_ms > 0, "the learner to be alone")
    assert status.lag_ms <= 1000 * (time.monotonic() - began)
    assert status.is_standing_copy
    await cluster.stop("n4")
    await cluster.start("n4")
    assert not cluster.running["n4"].status.is_standing_copy, "it cannot tell what it has shown"


def test_long_partition_keeps_lag_tracking_bounded_and_precise(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """An entry of 100 bytes is committed every second, for two days."""
    state = SimpleNamespace(commit=0, acked=0)
    monkeypatch.setattr(clock, "now", lambda: float(state.commit))
    core: Any = SimpleNamespace(
        node_id="n1",
        is_leader=False,
        applied_bytes=0,
        applied_index=lambda: state.commit,
        commit_index=lambda: state.commit,
        match_index=lambda peer: state.acked,
        journal=SimpleNamespace(base_index=0, bytes_between=lambda low, high: 100 * (high - low)),
    )
    lag = FollowerLag(core)
    for state.commit in range(1, 172_801):
        core.applied_bytes += 100
        lag.poll(clock.now())
    assert len(lag._marks) < MARKS_MAX
    core.is_leader = True
    for state.acked in (1, 1_000, 100_000, 172_000, 172_790):
        true_s, behind = state.commit - state.acked - 1, lag.lag_of("n4")
        assert behind is not None
        assert true_s <= behind.ms / 1000 <= true_s * (1 + 2 * PRECISION)
