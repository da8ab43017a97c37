"""Simulated nodes measure real stalls, and the simulation does not depend on them."""

from __future__ import annotations

from pathlib import Path

from cute_logger.testing.sim.campaign import play_seeds
from cute_logger.testing.sim.plan import Plan
from support.scenarios import assert_pass


def test_stall_warnings_do_not_change_a_seed(tmp_path, monkeypatch) -> None:
    plan = Plan(str(Path(__file__).with_name("stalls.py")), [], 1.0)
    monkeypatch.setenv("STALL_COUNT_FILE", str(tmp_path / "count"))
    outcomes, counts = [], []
    for threshold_s in ("0", "1000"):
        monkeypatch.setenv("STALL_S", threshold_s)
        outcomes += play_seeds(plan, [0], 1)
        assert_pass(outcomes)
        counts.append(int((tmp_path / "count").read_text()))
    assert counts[0] > counts[1] == 0
    assert outcomes[0].trace == outcomes[1].trace
