"""A history has the evidence for a failure, and claims only what happened."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from cute_logger.testing.sim.plan import Outcome
from support.scenarios import play, play_cases, said

Outcomes = dict[str, Outcome]


@pytest.fixture(scope="module")
def outcomes() -> Outcomes:
    return play_cases(Path(__file__).with_name("histories.py"), ["calls", "exits", "errors"])


def test_appends_show_their_values(outcomes: Outcomes) -> None:
    assert said(outcomes["calls"], "app")[1:4] == [
        "produce('loans', json={'due': None, 'id': 7}, if_offset=0) → loans[0]",
        "produce('loans', json=None) → loans[1]",
        "produce('loans', value=['a', 'b']) → loans[2..3]",
    ]


def test_reads_show_their_consistency_and_count(outcomes: Outcomes) -> None:
    index, first, second = said(outcomes["calls"], "app")[4:7]
    assert first.startswith(f"read('loans', after={index}) → [")
    assert first.endswith("...], 4 records")
    assert second == "read('loans', 3, limit=1, consistency='linearizable') → [b'b'], 1 record"


def test_signals_and_failed_exits_are_recorded(outcomes: Outcomes) -> None:
    assert said(outcomes["exits"], "EXIT") == [
        "app is killed by its own SIGKILL",
        "app exits with status 247",
        "app exits with status 3",
    ]


def test_only_a_repeated_error_is_reported_as_repeated(outcomes: Outcomes) -> None:
    notes = outcomes["errors"].reason.splitlines()[1:]
    assert [note.partition(" at ")[0] for note in notes] == [
        "running recently raised ZeroDivisionError",
        "looping keeps ending with ZeroDivisionError",
    ]


def test_a_loss_announces_its_count_as_a_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("CASE", "http_retry")
    played = play(Path(__file__).with_name("bank.py"), range(3), ["lose-response"], 4)
    losses = [line for each in played for line in said(each, "FAULT") if " appends " in line]
    assert losses
    for line in losses:
        assert re.search(r": up to \d appends of \S+, until it exits or idles$", line)
