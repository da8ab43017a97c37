"""Reads go where `read_from` says, and a faulty node delays at most one of them."""

from __future__ import annotations

import runpy
from pathlib import Path

import pytest

from support.extent import beyond_sample
from support.scenarios import assert_pass, play

SCENARIO = Path(__file__).with_name("follower_reads.py")
NAMES = [*runpy.run_path(str(SCENARIO))["CASES"]]
SAMPLE = (
    "sixteen clients",
    "forged indexes",
    "session covers every response",
    "frozen follower, session",
    "lagging follower, after",
    "cut off leader, from leader",
    "consumer's node is elected",
)


@pytest.mark.parametrize("name", [n if n in SAMPLE else beyond_sample(n) for n in NAMES])
def test_scenario(name: str) -> None:
    assert_pass(play(SCENARIO, [NAMES.index(name)], [], 1))
