"""Conditions hold on a topic that grows, beside a Kafka writer and under all faults."""

from __future__ import annotations

from pathlib import Path

from cute_logger.testing.sim.plan import FAULT_SETS
from support.extent import extent
from support.scenarios import assert_pass, play


def test_transfers_never_overdraw_an_account() -> None:
    scenario = Path(__file__).with_name("transfers.py")
    assert_pass(play(scenario, extent([0], range(40)), FAULT_SETS["recommended"], 15))
