"""Each aimed fault finds its kind of bug, with any client, and passes the corrected program."""

from __future__ import annotations

from pathlib import Path

import pytest

from cute_logger.testing.sim.plan import AIMED_FAULTS, Verdict, parse_faults
from support.extent import extent, sampled
from support.scenarios import assert_pass, play

BANK = Path(__file__).with_name("bank.py")
CASES = {
    "retry": ("lose-response", "stored twice"),
    "http_retry": ("lose-response", "stored twice"),
    "kafka_retry": ("lose-response", "stored twice"),
    "assumed_success": ("lose-request", "not stored"),
    "stale_read": ("lag-follower", "stale read"),
    "early_commit": ("kill-at-commit", "not booked"),
    "effect_after_job": ("kill-at-commit", "not booked"),
    "kafka_early_commit": ("kill-at-commit", "not booked"),
    "replaced_consumer": ("freeze-consumer", "booked twice"),
}


@pytest.mark.parametrize("case", sampled(CASES, ["http_retry", "kafka_retry"]))
@pytest.mark.timeout(1800)
def test_fault_finds_its_bug(case: str, monkeypatch: pytest.MonkeyPatch) -> None:
    fault, reason = CASES[case]
    monkeypatch.setenv("CASE", case)
    monkeypatch.setenv("BUG", "1")
    found = play(BANK, range(10), [fault], 4)[-1]
    assert found.verdict is Verdict.FAIL, found.reason
    assert reason in found.reason
    assert any(f"FAULT       {fault}: " in line for line in found.history)
    monkeypatch.delenv("BUG")
    assert_pass(play(BANK, range(found.seed, found.seed + extent(1, 3)), [fault], 4))


def test_only_the_recommended_set_has_the_aimed_faults() -> None:
    assert not {*parse_faults("all")} & {*AIMED_FAULTS}
    assert parse_faults("recommended") == [*parse_faults("all"), *AIMED_FAULTS]
