"""Nodes that become slower get no more traffic, and their return is noticed soon."""

from __future__ import annotations

import runpy
from pathlib import Path

import pytest

from support.extent import beyond_sample
from support.scenarios import assert_pass, play

SCENARIO = Path(__file__).with_name("slow_nodes.py")
NAMES = [*runpy.run_path(str(SCENARIO))["CASES"]]
SECONDS = {
    "delayed responses": 60,
    "dropped packets": 60,
    "responses that a proxy loses": 60,
    "return of one node behind a proxy": 30,
}
"""The time that the longer cases need before their final check is due."""


@pytest.mark.parametrize("name", [beyond_sample(n) if n == "dropped packets" else n for n in NAMES])
def test_scenario(name: str) -> None:
    assert_pass(play(SCENARIO, [NAMES.index(name)], [], SECONDS.get(name, 15)))
