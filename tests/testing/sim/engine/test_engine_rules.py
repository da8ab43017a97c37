"""Rules of the engine that random runs test too rarely, on a simulated cluster without clients."""

from __future__ import annotations

import errno
from collections.abc import Iterator
from pathlib import Path

import pytest

from cute_logger.replication.levels import NEWEST_LEVEL
from cute_logger.replication.state.commands import AppendBatch, CreateStream
from cute_logger.replication.state.idempotency_keys import body_digest
from cute_logger.storage.batches.record import Record, encode_records
from cute_logger.storage.wal.segment import WalWriter
from cute_logger.testing.sim.engine.cluster import Cluster
from cute_logger.testing.sim.engine.modes import Mode
from cute_logger.testing.sim.engine.patching import simulated_time_and_randomness
from cute_logger.testing.sim.engine.world.node import SimNode

OLD_LEVEL = NEWEST_LEVEL - 1
DAY_MS = 86_400_000


@pytest.fixture
def world(tmp_path: Path) -> Iterator[Cluster]:
    world = Cluster(0, Mode("rules", nodes=3, varies=False), 0, str(tmp_path))
    world.network.late_share = 0.0
    with simulated_time_and_randomness(world.monotonic, 0):
        yield world
        for node in world.nodes.values():
            node.kill(power=False)


def level_after(world: Cluster, seconds: float) -> int:
    """Run the cluster, and return the highest feature level that a node has applied."""
    world.scheduler.run_until(world.scheduler.now + seconds)
    assert not world.checks.violations
    return max(node.process.recovered.machine.feature_level for node in world.nodes.values())


def upgrade(node: SimNode) -> None:
    node.kill(power=False)
    node.level = NEWEST_LEVEL
    node.start()


def test_level_waits_for_old_and_for_silent_members(world: Cluster) -> None:
    """A silent member may have been rolled back since it announced its level."""
    old, *others = world.nodes.values()
    old.level = OLD_LEVEL
    for node in world.nodes.values():
        node.start()
    assert level_after(world, 5) == OLD_LEVEL
    old.pause(3)  # so that a new build leads
    assert level_after(world, 4) == OLD_LEVEL

    silent = next(node for node in others if not node.is_leader)
    silent.pause(3)
    assert level_after(world, 0.1) == OLD_LEVEL
    upgrade(old)
    assert level_after(world, 2) == OLD_LEVEL
    assert level_after(world, 8) == NEWEST_LEVEL


def test_node_exits_when_its_log_cannot_be_synced(
    world: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    error = OSError(errno.EIO, "Input/output error")

    def fail(*_: object) -> None:
        raise error

    for node in world.nodes.values():
        node.start()
    monkeypatch.setattr(WalWriter, "write", fail)
    world.scheduler.run_until(5)  # the first election writes a term
    assert [each.kind for each in world.checks.violations] == ["a node died"]
    assert repr(error) in world.checks.violations[0].text


@pytest.mark.parametrize(
    ("log_ahead_ms", "has_majority", "violations"),
    [(DAY_MS, False, []), (0, False, ["a stamp is ahead"]), (DAY_MS, True, ["a stamp is ahead"])],
)
def test_stamp_may_be_ahead_only_if_it_follows_the_log_without_a_majority_of_clocks(
    world: Cluster,
    monkeypatch: pytest.MonkeyPatch,
    log_ahead_ms: int,
    has_majority: bool,
    violations: list[str],
) -> None:
    for node in world.nodes.values():
        node.start()
    level_after(world, 5)
    leader, body = world.leader(), encode_records([Record(b"v")])
    stamp_ms = world.wall_ms() + log_ahead_ms
    append = AppendBatch("orders", body, 1, 1, stamp_ms, None, None, None, None, body_digest(body))
    for command in CreateStream("orders", {}, stamp_ms), append:
        leader.enter(lambda command=command: leader.submit(command, lambda _: None))
    level_after(world, 1)

    leader.wall_offset_ms = DAY_MS
    if not has_majority:
        next(node for node in world.nodes.values() if node is not leader).kill(power=False)
    world.scheduler.run_until(world.scheduler.now + 8)
    monkeypatch.setattr(leader.process.writes, "wall_ms", lambda: world.wall_ms() + DAY_MS)
    leader.enter(leader.wall_ms)
    assert [each.kind for each in world.checks.violations] == violations
