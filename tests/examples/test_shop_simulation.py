"""With the recommended faults, the simulator finds each bug in the shop, and passes without one."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from cute_logger.testing.sim.plan import FAULT_SETS, Verdict
from support.extent import beyond_sample, sampled
from support.scenarios import assert_pass, play
from support.shop_bugs import BUGS, SHOP, copy_shop

REASONS = {
    "retry-without-key": r"was confirmed, and has (?!0)\d+ record",
    "unknown-as-failure": "was refused, and has 1 record",
    "unknown-as-success": "was confirmed, (but is not found|and has 0 record)",
    "stale-read": "was confirmed, but is not found",
    "commit-before-effect": "no mail for",
    "replaced-consumer": "expected the totals",
}
SAMPLE = ["unknown-as-success", "stale-read", "commit-before-effect", "replaced-consumer"]


@pytest.mark.parametrize("bug", sampled(BUGS, SAMPLE))
def test_bug_is_found_within_20_seeds(tmp_path: Path, bug: str) -> None:
    scenario = copy_shop(tmp_path, bug) / "sim_shop.py"
    found = play(scenario, range(20), FAULT_SETS["recommended"])[-1]
    assert found.verdict is Verdict.FAIL, found.reason
    assert re.search(REASONS[bug], found.reason)


@pytest.mark.timeout(7200)
@pytest.mark.parametrize("seeds", [beyond_sample(300)])  # `test_shop_readme.py` runs the first
def test_correct_shop_passes(seeds: int) -> None:
    assert_pass(play(SHOP / "sim_shop.py", range(seeds), FAULT_SETS["recommended"]))
