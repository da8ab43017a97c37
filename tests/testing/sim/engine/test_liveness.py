"""A simulated cluster serves while some of its nodes stay broken."""

from __future__ import annotations

from dataclasses import replace

import pytest

from cute_logger.replication.engine.health.handover import Handover
from cute_logger.testing.sim.engine import liveness
from cute_logger.testing.sim.engine.faults import lasting
from cute_logger.testing.sim.engine.modes import LIVENESS, Mode
from cute_logger.testing.sim.engine.runner import simulate
from cute_logger.testing.sim.engine.world import node as node_module
from support.extent import beyond_sample, extent
from support.mutations import liveness as bugs
from support.mutations.registry import Break

LATE_SEEDS = [*map(beyond_sample, (543, 2380, 2541))]
"""Seeds with flapping or narrow links, in which a handover takes longest."""


@pytest.mark.parametrize(
    "seed", [200, 223, 291, 340, 622, *range(1000, extent(1003, 1013)), *LATE_SEEDS]
)
def test_seed_serves_under_lasting_faults(seed: int) -> None:
    assert not simulate("liveness", seed).violations


def test_seed_repeats_its_run() -> None:
    assert simulate("liveness", 3).trace_hash == simulate("liveness", 3).trace_hash


def without_variants(monkeypatch: pytest.MonkeyPatch) -> None:
    for share in ("EQUAL_SHARE", "UNSTEADY_SHARE", "IMPORT_SHARE", "PROMOTION_SHARE"):
        monkeypatch.setattr(liveness, share, 0)


def with_faults(kinds: list[str], monkeypatch: pytest.MonkeyPatch) -> Mode:
    """Return a mode of three nodes with only these faults, the first of them on the leader."""

    def choose(self: liveness.Liveness, demand: object) -> list[object]:
        nodes = sorted(self._world.nodes.values(), key=lambda node: not node.is_leader)
        return [*zip(nodes, kinds, strict=False)]

    without_variants(monkeypatch)
    monkeypatch.setattr(liveness.Liveness, "_choose", choose)
    monkeypatch.setattr(lasting, "STALLS_S", ((1.0, 3.0),))
    monkeypatch.setattr(liveness, "PROGRESS_SHARE", len(kinds) - 1)
    monkeypatch.setattr(lasting, "DISK_DELAYS_S", (1.0,))
    monkeypatch.setattr(lasting, "LINK_DELAYS_S", (0.45,))
    monkeypatch.setattr(lasting, "DIRECTIONS", ("both",))
    return replace(LIVENESS, faults={}, duration_s=2.0, varies=False)


def test_leader_hands_over_if_apply_waits_for_slow_reloads(monkeypatch: pytest.MonkeyPatch) -> None:
    limits = replace(node_module.LIMITS, wal_cache_bytes=0, unwritten_bytes=1 << 30)
    monkeypatch.setattr(node_module, "LIMITS", limits)
    mode = with_faults(["slow_reads"], monkeypatch)
    monkeypatch.setattr(lasting, "DISK_DELAYS_S", (0.3,))
    assert not simulate(mode, 1).violations


def test_entries_are_reloaded_while_stream_files_hang(monkeypatch: pytest.MonkeyPatch) -> None:
    limits = replace(node_module.LIMITS, wal_cache_bytes=0, unwritten_bytes=1 << 30)
    monkeypatch.setattr(node_module, "LIMITS", limits)
    monkeypatch.setattr(Handover, "poll", lambda self, now: None)
    assert not simulate(with_faults(["hung_streams"], monkeypatch), 1).violations


def test_leader_that_cannot_send_its_backlog_steps_down(monkeypatch: pytest.MonkeyPatch) -> None:
    mode, inject = with_faults(["hung_disk"], monkeypatch), liveness.Liveness._inject

    def inject_after_a_burst(self: liveness.Liveness, plan: list) -> None:
        scheduler = self._world.scheduler
        for node in self._world.nodes.values():
            node.disk.stalled_until = 0.0 if node.is_leader else scheduler.now + 0.6
        self._start_import()
        scheduler.run_until(scheduler.now + 0.5)
        for writer in self._importers:
            writer.is_stopped = True
        inject(self, plan)

    monkeypatch.setattr(liveness, "IMPORT_WRITERS", 16)
    monkeypatch.setattr(liveness.Liveness, "_inject", inject_after_a_burst)
    assert not simulate(mode, 1).violations
    monkeypatch.setattr(Handover, "_is_blocking", lambda self, fault, now: False)
    assert [each.kind for each in simulate(mode, 1).violations] == ["no progress"]


@pytest.mark.parametrize("bytes_per_s", lasting.BANDWIDTHS[:2])
def test_equal_nodes_keep_their_leader(bytes_per_s: int, monkeypatch: pytest.MonkeyPatch) -> None:
    mode = with_faults([], monkeypatch)
    monkeypatch.setattr(liveness, "EQUAL_SHARE", 1)
    monkeypatch.setattr(lasting, "BANDWIDTHS", (bytes_per_s,))
    assert not simulate(mode, 1).violations
    bugs.queues_are_ignored(monkeypatch)
    assert [each.kind for each in simulate(mode, 1).violations] == ["needless change of leader"]


CASES = [
    (["stalling_disk"], bugs.stalls_are_ignored, "slow appends"),
    (["narrow_links"], bugs.probes_are_ignored, "slow appends"),
    (["slow_wal"], bugs.slow_disk_is_ignored, "slow appends"),
    (["slow_links"], bugs.slow_links_are_ignored, "slow appends"),
    (["slow_streams"], bugs.waits_are_ignored, "slow appends"),
    (["dead"], bugs.reads_need_all_voters, "a reader is behind"),
    (["dead", "slow_wal"], bugs.slow_votes_expire, "no stable leader"),
    (["dead", "slow_links"], bugs.late_pre_votes_are_ignored, "no stable leader"),
]
"""The faults of the leader and of a follower, a bug that they expose, and its violation."""


@pytest.mark.parametrize(("kinds", "bug", "violation"), CASES)
def test_lasting_fault_is_survived_but_not_with_a_bug(
    kinds: list[str], bug: Break, violation: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    mode = with_faults(kinds, monkeypatch)
    assert not simulate(mode, 1).violations
    bug(monkeypatch)
    (found,) = simulate(mode, 1).violations
    assert found.kind == violation or (found.kind, violation) == ("no progress", "slow appends")
