"""Timestamps follow the majority's clock; log time is independent of wall clocks."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import pytest

from cute_logger.replication.engine.health.clocks import FORGET_S, Clocks
from cute_logger.replication.raft.members import Config, Member
from cute_logger.replication.runtime import clock
from support.replicas import MakeCluster

DAY_MS = 24 * 3600 * 1000
START_MS = 1_700_000_000_000


class World:
    """Node n1 of five, in a simulation where the test can change every node's clock."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.now = 100.0
        self.offset_ms = 0
        self.log_lag_ms = 0
        self.machine = SimpleNamespace(feature_level=2, log_time=5_000)
        members = [Member(f"n{number}", "host", 1) for number in range(1, 6)]
        self.core: Any = SimpleNamespace(
            node_id="n1",
            is_leader=True,
            term=lambda: 1,
            members=SimpleNamespace(newest=Config(members)),
        )
        monkeypatch.setattr(clock, "now", lambda: self.now)
        machine: Any = self.machine
        self.clocks = Clocks(
            own_ms=lambda: self.true_ms + self.offset_ms,
            offset_max_ms=10_000,
            core=self.core,
            machine=machine,
            log_lag_ms=lambda: self.log_lag_ms,
        )

    @property
    def true_ms(self) -> int:
        return START_MS + int(self.now * 1000)

    def hear(self, **offsets_ms: int) -> None:
        for peer, offset_ms in offsets_ms.items():
            for _ in range(2):
                self.clocks.record_reading(peer, self.true_ms + offset_ms)

    @property
    def error_ms(self) -> int:
        return self.clocks.wall_ms() - self.true_ms


@pytest.fixture
def world(monkeypatch: pytest.MonkeyPatch) -> World:
    return World(monkeypatch)


@pytest.mark.parametrize(
    ("own_ms", "others_ms", "error_ms"),
    [
        (DAY_MS, [], DAY_MS),
        (DAY_MS, [0], 0),
        (0, [DAY_MS], 0),
        (DAY_MS, [0, 0], 0),
        (-DAY_MS, [0, 0], 0),
        (0, [DAY_MS, -DAY_MS], 0),
        (DAY_MS, [0, 0, DAY_MS], 0),
        (DAY_MS, [0, 0, DAY_MS, 0], 0),
        (9_000, [0, 0], 9_000),
        (11_000, [0, 0], 0),
        (DAY_MS, [DAY_MS, 0], DAY_MS),
    ],
)
def test_clock_error_is_measured_against_the_majority(
    world: World, own_ms: int, others_ms: list[int], error_ms: int
) -> None:
    world.hear(**{f"n{number}": each for number, each in enumerate(others_ms, 2)})
    world.offset_ms = own_ms
    assert world.error_ms == error_ms
    assert world.clocks.is_skewed == (own_ms != error_ms)


@pytest.mark.parametrize("wrong_ms", [-DAY_MS, DAY_MS])
@pytest.mark.parametrize(
    ("size", "wrong", "absent"),
    [
        (2, {"n1"}, set()),
        (2, {"n2"}, set()),
        (3, {"n1"}, {"n3"}),
        (3, {"n2"}, {"n3"}),
        (3, {"n2", "n3"}, {"n3"}),
        (5, {"n2", "n3"}, {"n5"}),
        (5, {"n1", "n2"}, {"n4", "n5"}),
    ],
)
def test_right_clock_keeps_the_majority_while_nodes_are_down(
    world: World, size: int, wrong: set[str], absent: set[str], wrong_ms: int
) -> None:
    members = world.core.members.newest.members[:size]
    world.core.members.newest = Config(members)
    offsets_ms = {member.id: wrong_ms if member.id in wrong else 0 for member in members}
    world.hear(**{peer.id: offsets_ms[peer.id] if peer.id in absent else 0 for peer in members[1:]})
    world.now += FORGET_S + 1
    world.offset_ms = offsets_ms["n1"]
    world.hear(**{peer.id: offsets_ms[peer.id] for peer in members[1:] if peer.id not in absent})
    assert world.error_ms == 0
    assert world.clocks.offsets_ms() == {
        node: offset_ms for node, offset_ms in offsets_ms.items() if node not in absent
    }


@pytest.mark.parametrize(
    ("own_ms", "peer_ms"), [(0, -DAY_MS), (0, DAY_MS), (-DAY_MS, 0), (DAY_MS, 0)]
)
def test_node_that_has_seen_no_majority_goes_by_the_log(
    world: World, own_ms: int, peer_ms: int
) -> None:
    outage_ms = 600_000
    world.log_lag_ms = world.true_ms - outage_ms - world.machine.log_time
    world.offset_ms = own_ms
    world.machine.feature_level = 1  # the peer reports before the log is replayed
    world.hear(n2=peer_ms)
    world.machine.feature_level = 2
    assert world.error_ms == 0


def test_majority_of_corrected_clocks_overrules_the_earlier_majority(world: World) -> None:
    world.offset_ms = -DAY_MS
    world.hear(n2=-DAY_MS, n3=-DAY_MS, n4=-DAY_MS)
    world.hear(n2=0, n3=0, n4=0)
    assert world.error_ms == 0


def test_clock_offsets_are_reported_per_node(world: World) -> None:
    world.hear(n2=0, n3=-40_000)
    assert world.clocks.offsets_ms() == {"n1": 0, "n2": 0, "n3": -40_000}


def test_delayed_message_is_not_clock_skew(world: World) -> None:
    world.hear(n2=0, n3=0)
    for peer in ("n2", "n3"):
        world.clocks.record_reading(peer, world.true_ms - 30_000)
    assert not world.clocks.is_skewed


def test_silent_and_removed_nodes_do_not_count(world: World) -> None:
    world.hear(n2=DAY_MS, n3=DAY_MS, n9=DAY_MS)
    assert set(world.clocks.offsets_ms()) == {"n1", "n2", "n3"}
    assert world.clocks.is_skewed
    world.now += FORGET_S + 1
    world.clocks.poll(world.now)
    assert not world.clocks.is_skewed


def test_log_time_passes_with_the_monotonic_clock(world: World) -> None:
    assert world.clocks.log_ms() == 5_000
    world.now += 2
    world.offset_ms = DAY_MS
    assert world.clocks.log_ms() == 7_000
    world.machine.log_time = 6_500  # its own tick, applied a little later
    assert world.clocks.log_ms() == 7_000
    world.machine.log_time = 9_000  # of an earlier leader, applied only now
    assert world.clocks.log_ms() == 9_000


def test_follower_uses_the_latest_time_from_the_leader(world: World) -> None:
    world.core.is_leader = False
    assert world.clocks.log_ms() == 5_000
    world.now += 2
    world.machine.log_time = 6_000
    assert world.clocks.log_ms() == 6_000
    world.now += 2
    world.core.is_leader = True
    assert world.clocks.log_ms() == 8_000


def test_old_ticks_do_not_set_back_the_time_that_the_leader_reports(world: World) -> None:
    """A node applies them when it catches up, after a restart or a pause."""
    world.core.is_leader = False
    world.clocks.record_leader_time(1, 600_000)
    assert world.clocks.log_ms() == 600_000
    world.now += 2
    world.machine.log_time = 300_000
    assert world.clocks.log_ms() == 602_000
    world.machine.log_time = 603_000
    assert world.clocks.log_ms() == 603_000


def test_follower_uses_the_time_of_the_newest_leader(world: World) -> None:
    world.core.is_leader = False
    world.clocks.record_leader_time(1, 600_000)
    world.clocks.record_leader_time(1, 590_000)  # a delayed report
    assert world.clocks.log_ms() == 600_000
    world.clocks.record_leader_time(2, 500_000)  # the cluster was down meanwhile
    world.clocks.record_leader_time(1, 700_000)
    assert world.clocks.log_ms() == 500_000
    world.core.term = lambda: 3  # its leader has not reported yet
    world.machine.log_time = 400_000
    assert world.clocks.log_ms() == 400_000


def test_reported_time_outlasts_a_change_of_term_that_follows_at_once(world: World) -> None:
    world.core.is_leader = False
    world.clocks.log_ms()
    world.clocks.record_leader_time(1, 600_000)
    world.core.term = lambda: 2
    assert world.clocks.log_ms() == 600_000


async def test_lag_of_log_time_follows_the_newest_append(
    make_cluster: MakeCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    cluster = await make_cluster(1)
    leader = await cluster.leader()
    clocks = leader._engine.clocks
    monkeypatch.setattr(leader.writes, "wall_ms", lambda: clocks.log_ms() + DAY_MS)
    await cluster.append(b"after an outage of a day")
    assert clocks._log_lag_ms() == pytest.approx(DAY_MS, abs=60_000)
