"""Each node's status report reaches all others, and a node that sends none counts as silent."""

from __future__ import annotations

import os
from types import SimpleNamespace
from typing import Any

import pytest

from cute_logger.replication.engine.health.reports import LEADERLESS_S, REPORT_S, SILENT_S, Reports
from cute_logger.replication.model.memory import MemoryLimit
from cute_logger.replication.model.metrics import Counters
from cute_logger.replication.raft.members import Config, Member, Members
from cute_logger.replication.raft.messages import (
    FRAME_HEAD,
    Behind,
    Reach,
    Report,
    decode_message,
    encode_frame,
)
from cute_logger.replication.runtime import clock
from cute_logger.storage.filesystem import OS_FILES
from cute_logger.storage.numbers import NUMBER_MAX

TRAVEL_S = 0.004
INITIAL_MEMBERS = Config.of(Member(name, name, 0) for name in ("n1", "n2"))


class World:
    """Connected nodes that receive each other's reports after a short delay."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.now = 100.0
        monkeypatch.setattr(clock, "now", lambda: self.now)
        self.broken: set[str] = set()
        self.led_at = self.now
        """The time when a leader was last heard from."""
        self.members: dict[str, Members] = {}
        self.posted: list[tuple[str, str, Report]] = []
        """Reports as (sender, receiver, report)."""
        self.nodes = {name: self._node(name, free) for name, free in (("n1", 10), ("n2", 20))}

    def _node(self, name: str, disk_free_bytes: int) -> Reports:
        members = self.members[name] = Members(name, f"disk of {name}", INITIAL_MEMBERS)
        core: Any = SimpleNamespace(
            node_id=name,
            gate=SimpleNamespace(post=lambda peer, what: self.posted.append((name, peer, what))),
            is_connected=lambda peer: peer not in self.broken,
            members=members,
            silence_s=lambda: self.now - self.led_at,
        )
        clocks: Any = SimpleNamespace(
            leader_time=lambda: None,
            own_ms=lambda: 7_000,
            record_reading=lambda peer, wall_ms: None,
        )
        capacity: Any = SimpleNamespace(
            free_bytes=disk_free_bytes,
            disk_bytes=100,
            inodes=None,
            is_short=lambda: False,
            full_in_ms=lambda: None,
        )
        repairs: Any = SimpleNamespace(count=0)
        lag: Any = SimpleNamespace(own_progress=lambda: None)
        service: Any = SimpleNamespace(report=lambda links_us: None)
        return Reports(core, clocks, capacity, Counters(started_at=40.0), repairs, lag, {}, service)

    def introduce(self) -> None:
        hello: Any = SimpleNamespace(disk_id="")
        self.nodes["n1"].on_hello("n2", hello)
        self.nodes["n2"].on_hello("n1", hello)

    def pass_time(self, seconds: float) -> None:
        for _ in range(round(seconds / REPORT_S)):
            self.now += REPORT_S
            for node in self.nodes.values():
                node.poll(self.now)
            self.deliver()

    def deliver(self) -> None:
        posted, self.posted = self.posted, []
        self.now += TRAVEL_S
        for sender, receiver, report in posted:
            self.nodes[receiver].on_report(sender, report)


@pytest.fixture
def world(monkeypatch: pytest.MonkeyPatch) -> World:
    return World(monkeypatch)


def test_each_node_knows_the_health_of_the_others(world: World) -> None:
    world.introduce()
    world.pass_time(5)
    health = world.nodes["n1"].health_of("n2")
    assert (health.disk_free_bytes, health.disk_bytes) == (20, 100)
    assert health.uptime_ms == pytest.approx(65_000, abs=100)
    assert world.nodes["n1"].round_trip_ms("n2") == pytest.approx(2000 * TRAVEL_S, rel=0.01)


def test_connected_node_without_reports_counts_as_silent(world: World) -> None:
    world.introduce()
    world.pass_time(3)
    assert world.nodes["n1"].is_responsive("n2")
    del world.nodes["n2"]
    world.posted.clear()
    world.now += SILENT_S
    n1 = world.nodes["n1"]
    assert not n1.is_responsive("n2")
    assert n1.health_of("n2").disk_free_bytes is None
    assert n1.round_trip_ms("n2") is None
    assert n1.silence_s("n2") == pytest.approx(SILENT_S, abs=0.1)


def test_node_that_never_identified_itself_is_ignored(world: World) -> None:
    assert not world.nodes["n1"].is_responsive("n2")


def test_node_learns_the_membership_from_a_peer(world: World) -> None:
    world.introduce()
    world.members["n2"].add(3, INITIAL_MEMBERS.put(Member("n3", "n3", 0)))
    assert not world.members["n1"].may_be_member("n3")
    world.pass_time(REPORT_S)
    assert world.members["n1"].may_be_member("n3")


def test_node_detects_a_long_absence_of_a_leader(world: World) -> None:
    """The reachable members may know no more than this node, or run a build that sends no list."""
    n1 = world.members["n1"]
    world.introduce()
    world.pass_time(LEADERLESS_S - REPORT_S)
    assert not n1.is_leaderless
    world.pass_time(2 * REPORT_S)
    assert n1.is_leaderless
    world.led_at = world.now
    world.pass_time(REPORT_S)
    assert not n1.is_leaderless
    world.led_at = float("-inf")
    world.pass_time(REPORT_S)
    assert not n1.is_leaderless, "the leader has only just gone"


@pytest.mark.parametrize(("measured", "sent"), [(-1, 0), (2**63, NUMBER_MAX), (2**90, NUMBER_MAX)])
def test_a_peer_can_decode_any_measurement(world: World, measured: int, sent: int) -> None:
    sender: Any = world.nodes["n1"]
    inodes = SimpleNamespace(free=measured, reserve=7)
    sender._capacity.inodes = SimpleNamespace(counts=lambda: inodes)
    sender._capacity.free_bytes = measured
    sender._capacity.full_in_ms = lambda: measured
    sender._clocks.own_ms = lambda: measured
    sender._clocks.leader_time = lambda: (3, measured)
    sender._lag.own_progress = lambda: Reach(5, None, {"n2": Behind(4, measured, measured)})
    sender.set_memory_limit(MemoryLimit(measured, 6))
    world.introduce()

    head, body = encode_frame(world.posted[0][2])
    report: Any = decode_message(memoryview(body), FRAME_HEAD.unpack(head)[1])
    assert (report.wall_ms, report.log_time, report.memory) == (sent, (3, sent), (sent, 6))
    assert report.reach == Reach(5, None, {"n2": Behind(4, sent, sent)})
    for health in (report.health, sender.health_of("n1")):
        assert health.disk_free_bytes == health.disk_full_in_ms == health.disk_free_inodes == sent
        assert (health.disk_bytes, health.disk_is_short) == (100, False)


def test_the_size_of_an_elastic_disk_fits_a_response(monkeypatch: pytest.MonkeyPatch) -> None:
    disk = SimpleNamespace(f_frsize=2**20, f_blocks=2**50, f_bavail=2**43)
    monkeypatch.setattr(os, "statvfs", lambda path: disk)
    assert OS_FILES.disk_bytes(".") == OS_FILES.free_bytes(".") == NUMBER_MAX
