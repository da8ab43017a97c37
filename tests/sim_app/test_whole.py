"""Whole nodes with real clients keep their promises, and a deliberate bug does not get through."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from cute_logger.testing.sim.plan import Verdict
from support.command import cute_here
from support.extent import extent, sampled
from support.mutations import front_ends
from support.scenarios import play

SEEDS = 150


@pytest.mark.timeout(1800)
async def test_seeds_pass_and_repeat() -> None:
    seeds, period = extent(("2", "3s"), ("100", "15s"))
    options = ("--seeds", seeds, "--for", period, "--jobs", "1", "--json")
    done = await cute_here("sim", "--mode", "whole", *options)
    result = json.loads(done.stdout)
    assert (done.code, result["verdict"], result["reason"]) == (0, "PASS", None)
    assert result["records"] > 0
    assert result["faults"] > 0


@pytest.mark.parametrize("name", sampled(front_ends.BUGS, ["events resume at Last-Event-ID"]))
@pytest.mark.timeout(1800)
def test_the_simulator_notices_that(name: str, tmp_path: Path) -> None:
    scenario = tmp_path / "sim_bug.py"
    loading = f"runpy.run_path({front_ends.__file__!r})"
    scenario.write_text(f"import runpy\nsimulate = {loading}['with_bug']({name!r})\n")
    last = play(scenario, range(SEEDS))[-1]
    assert last.verdict is Verdict.FAIL, last.reason
    assert "Traceback" not in last.reason, "the bug was to be silent"
