"""Appends that share a batch are stored exactly once, under all faults."""

from __future__ import annotations

from pathlib import Path

from cute_logger.testing.sim.plan import AIMED_FAULTS, SLOW_FAULTS, USUAL_FAULTS
from support.extent import extent
from support.scenarios import assert_pass, play


def test_shared_appends_are_stored_exactly_once() -> None:
    faults = [*USUAL_FAULTS, *AIMED_FAULTS, *SLOW_FAULTS]
    scenario = Path(__file__).with_name("shared_appends.py")
    assert_pass(play(scenario, extent([0, 2], range(40)), faults))
