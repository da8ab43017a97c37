"""A member with `feature_level_max` keeps the feature level from rising, and is never refused."""

from __future__ import annotations

from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from cute_logger.replication.config import Limits
from cute_logger.replication.engine.recovery.forced_recovery import force
from cute_logger.replication.levels import BASE_LEVEL, NEWEST_LEVEL
from cute_logger.replication.replica import Replica
from support.replicas import DEADLINE_S, PATIENT, Cluster, MakeCluster
from support.waiting import until

pytestmark = pytest.mark.slow


@pytest.fixture
async def unstarted(request: pytest.FixtureRequest, tmp_path: Path) -> AsyncIterator[Cluster]:
    """Three nodes with empty folders, or as many as the parameter says."""
    cluster = Cluster(tmp_path, getattr(request, "param", 3), Limits(), PATIENT)
    yield cluster
    await cluster.stop()


async def start_held_by(cluster: Cluster, name: str, level: int = BASE_LEVEL) -> None:
    cluster.held_levels[name] = level
    await cluster.start()
    leader = await cluster.leader()
    await leader.writes.create_stream("s", {}, timeout_s=DEADLINE_S)


async def release_hold(cluster: Cluster, name: str) -> None:
    await cluster.stop(name)
    del cluster.held_levels[name]
    await cluster.start(name)


async def transfer_leadership(cluster: Cluster, name: str) -> None:
    leader = await cluster.leader()
    if leader.id != name:
        await leader.members.hand_off_leadership(name, timeout_s=DEADLINE_S)


async def settled_level(cluster: Cluster) -> int:
    """Return the level once the leader has had every chance to raise it.

    It proposes a rise before the first append that follows the running members' replies.
    """
    await cluster.append(b"before the replies")
    leader = await cluster.leader()
    index = leader.status.applied_index

    def have_all_replied() -> bool:
        running = [node for node in leader.status.cluster().nodes if node.id in cluster.running]
        return all((node.match_index or 0) >= index for node in running)

    await until(have_all_replied, "the members' replies")
    await cluster.append(b"after the replies")
    return leader.status.feature_level


def level_notes(node: Replica) -> list[str]:
    notes = node.status.assess(node.status.cluster()).notes
    return [note.code for note in notes if note.code.startswith("level_")]


async def test_one_voter_holds_the_level_in_every_state(unstarted: Cluster) -> None:
    cluster = unstarted
    await start_held_by(cluster, "n3")
    for leader in ("n3", "n1"):
        await transfer_leadership(cluster, leader)
        assert await settled_level(cluster) == BASE_LEVEL
    for node in cluster.running.values():
        held_levels = {each.id: each.held_level for each in node.status.cluster().nodes}
        assert held_levels == {"n1": None, "n2": None, "n3": BASE_LEVEL}

    await cluster.crash("n3")
    assert await settled_level(cluster) == BASE_LEVEL
    assert level_notes(await cluster.leader()) == ["level_held"]

    await cluster.stop()
    await cluster.start("n1", "n2")  # they have not heard from n3
    assert await settled_level(cluster) == BASE_LEVEL

    cluster.held_levels.clear()
    await cluster.start("n3")
    assert await settled_level(cluster) == NEWEST_LEVEL
    assert level_notes(await cluster.leader()) == []


async def test_added_learner_holds_the_level_until_it_is_removed(unstarted: Cluster) -> None:
    cluster = unstarted
    await start_held_by(cluster, "n3")
    cluster.held_levels["n4"] = BASE_LEVEL
    await cluster.start_new("n4")
    leader = await cluster.leader()
    await leader.members.add("n4", cluster.addresses["n4"], "learner", timeout_s=DEADLINE_S)
    await release_hold(cluster, "n3")
    assert await settled_level(cluster) == BASE_LEVEL

    await cluster.stop("n4")
    leader = await cluster.leader()
    await leader.members.remove("n4", timeout_s=DEADLINE_S)
    assert await settled_level(cluster) == NEWEST_LEVEL


@pytest.mark.parametrize("unstarted", [1], indirect=True)
async def test_single_node_holds_the_level(unstarted: Cluster) -> None:
    cluster = unstarted
    await start_held_by(cluster, "n1")
    assert await settled_level(cluster) == BASE_LEVEL
    await release_hold(cluster, "n1")
    assert await settled_level(cluster) == NEWEST_LEVEL
    assert level_notes(cluster.running["n1"]) == []


async def test_hold_outlasts_a_forced_recovery_and_replaced_disks(unstarted: Cluster) -> None:
    cluster = unstarted
    await start_held_by(cluster, "n3")
    await transfer_leadership(cluster, "n1")
    await cluster.append(b"kept")
    cluster_id = cluster.running["n1"].status.cluster_id
    await cluster.stop()
    for name in ("n2", "n3"):
        cluster.folder_of(name).rename(cluster.folder_of(f"{name}.lost"))
    force(str(cluster.folder_of("n1")), "n1", cluster.addresses, cluster_id)
    await cluster.start()
    await until(lambda: all(node.status.ready for node in cluster.running.values()), "all to join")
    assert await settled_level(cluster) == BASE_LEVEL


async def test_nodes_that_get_the_setting_after_the_rise_work_normally(
    make_cluster: MakeCluster,
) -> None:
    cluster = await make_cluster()
    assert await settled_level(cluster) == NEWEST_LEVEL
    await cluster.stop()
    cluster.held_levels = dict.fromkeys(["n1", "n2", "n3", "n4"], BASE_LEVEL)
    await cluster.start()
    await cluster.start_new("n4")
    leader = await cluster.leader()
    await leader.members.add("n4", cluster.addresses["n4"], None, timeout_s=DEADLINE_S)
    await cluster.append(b"last")
    for name, node in cluster.running.items():
        assert (await cluster.values(name))[-1] == b"last"
        assert node.status.feature_level == NEWEST_LEVEL
        assert level_notes(node) == ["level_not_held"]


async def test_no_member_holds_the_cluster_below_the_base_level(unstarted: Cluster) -> None:
    """A node of the previous release may still have the value of that release's upgrade."""
    await start_held_by(unstarted, "n3", BASE_LEVEL - 1)
    await transfer_leadership(unstarted, "n1")
    assert await settled_level(unstarted) == BASE_LEVEL
