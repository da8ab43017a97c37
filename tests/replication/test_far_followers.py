"""Lagging followers: what the leader sends them, and where they fetch a snapshot's segments."""

from __future__ import annotations

import math

import pytest

from cute_logger.replication.config import Limits
from cute_logger.replication.raft import leading
from cute_logger.replication.raft.messages import Reach
from cute_logger.replication.replica import Replica
from cute_logger.replication.runtime import clock
from cute_logger.replication.streams.snapshots.source_choice import (
    PATIENCE_S,
    SHUN_S,
    PeerDistance,
    SourceChooser,
)
from support.replicas import Cluster, MakeCluster, append_of
from support.waiting import until

pytestmark = pytest.mark.slow

MIB = 1 << 20


async def with_paced_voter(
    make_cluster: MakeCluster, monkeypatch: pytest.MonkeyPatch
) -> tuple[Cluster, Replica, str, str]:
    """Return a cluster, its leader, a voter that catches up at one byte a
    second, and the third voter."""
    monkeypatch.setattr(leading, "WINDOW_BYTES", MIB // 4)
    monkeypatch.setattr(leading, "BATCH_BYTES", MIB // 16)
    cluster = await make_cluster(limits=Limits(log_catchup_bytes_per_s=1))
    leader = await cluster.leader()
    slow, other = (name for name in cluster.running if name != leader.id)
    await cluster.stop(slow)
    for _ in range(20):
        last = await cluster.append(bytes(MIB // 16))
    await cluster.start(slow)
    core = leader._engine.core
    await until(
        lambda: clock.now() + 10 < core._leadership.replicator.resume_at < math.inf, "a pause"
    )
    assert (core.match_index(slow) or 0) < last.index
    return cluster, leader, slow, other


async def test_catch_up_by_the_log_is_paced_unless_commits_wait_for_it(
    make_cluster: MakeCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    cluster, leader, _, other = await with_paced_voter(make_cluster, monkeypatch)
    committed = leader.status.applied_index
    await cluster.stop(other)
    assert (await cluster.append(b"needs the slow one")).index > committed


def test_snapshot_source_prefers_or_waits_for_a_nearby_node(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    now = [0.0]
    monkeypatch.setattr(clock, "now", lambda: now[0])
    peers = {
        "n4": PeerDistance(0.2, Reach(99, None, {})),
        "n5": PeerDistance(0.19, Reach(99, None, {})),
    }
    near = SourceChooser("n2", lambda: peers)
    assert near.source("n4", 50) == "n4", "n5 is as far"
    peers["n3"] = PeerDistance(0.001, Reach(0, 1_000, {}))
    assert near.source("n4", 50) == "n4", "n3 waits for this node"
    peers["n1"] = PeerDistance(0.001, Reach(0, 1_000, {}))
    assert near.source("n4", 50) is None
    now[0] += PATIENCE_S
    assert near.source("n4", 50) == "n4", "n1 is stuck"
    peers["n1"] = PeerDistance(0.001, Reach(0, 2_000, {}))
    assert near.source("n4", 50) is None
    peers["n1"] = PeerDistance(0.001, Reach(50, None, {}))
    assert near.source("n4", 50) == "n1"
    near.record_failure("n1")
    assert near.source("n4", 50) == "n4"
    now[0] += SHUN_S
    assert near.source("n4", 50) == "n1"
    peers["n4"] = PeerDistance(0.005, None)
    assert near.source("n4", 50) == "n4", "the leader is near enough"


async def test_a_follower_knows_that_it_is_behind(
    make_cluster: MakeCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The follower still hears from the leader, so only its reported lag shows that it is stale."""
    cluster, _, slow, _ = await with_paced_voter(make_cluster, monkeypatch)
    status = cluster.running[slow].status
    await until(lambda: any(n.behind_ms for n in status.cluster().nodes if n.id == slow), "a word")


@pytest.mark.parametrize("trouble", ["is full", "hangs", "hands over"])
async def test_a_voter_is_not_paced_while_appends_wait_for_it(
    make_cluster: MakeCluster, monkeypatch: pytest.MonkeyPatch, trouble: str
) -> None:
    """The other follower is up to date, but cannot replace the slow one for new appends."""
    cluster, leader, slow, other = await with_paced_voter(make_cluster, monkeypatch)
    core, engine = leader._engine.core, cluster.running[other]._engine
    if trouble == "hands over":
        assert core.transfer_leadership(slow)
        await until(lambda: cluster.running[slow].status.is_leader, "the hand-over", 30)
        return
    with monkeypatch.context() as patch:
        if trouble == "is full":
            patch.setattr(engine.background.capacity, "is_full", lambda: True)
            await until(lambda: core.last_disk(other).is_full, "the leader to know")
        else:
            patch.setattr(engine.core.gate, "release", lambda: None)
        await leader.writes.append(append_of(b"needs the slow one"), timeout_s=30)
