"""A disk that goes back loses no acknowledged record, and the simulator notices if it does."""

from __future__ import annotations

from dataclasses import replace

import pytest

from cute_logger.replication.raft.commit_marks import CommitMarks
from cute_logger.storage.wal.end_mark import EndMark, LogEnd
from cute_logger.testing.sim.engine.modes import ROLLBACKS, Mode
from cute_logger.testing.sim.engine.runner import Result, simulate
from support.mutations.registry import ONE_APPENDER

SEEDS_MAX = 200
"""Far more than any test needs: a seed's run changes with the code."""


def mode_with(*faults: str) -> Mode:
    return replace(ONE_APPENDER, faults=dict.fromkeys(faults, 1), duration_s=6.0, think_s=0.05)


def first_violation(mode: Mode) -> str | None:
    results = (simulate(mode, seed) for seed in range(SEEDS_MAX))
    return next((result.violations[0].kind for result in results if result.violations), None)


def has_struck(result: Result) -> bool:
    assert not result.violations, "\n".join([*map(str, result.violations), *result.lines[-60:]])
    return any("has gone back" in line for line in result.lines)


@pytest.mark.parametrize("fault", sorted(ROLLBACKS))
def test_no_record_is_lost(fault: str) -> None:
    results = (simulate(mode_with(fault), seed, lines_max=None) for seed in range(SEEDS_MAX))
    assert any(map(has_struck, results))


def test_loss_is_noticed_without_the_marks(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(LogEnd, "describe_loss", lambda self, found: None)
    monkeypatch.setattr(CommitMarks, "record", lambda self, hello, mark: None)
    assert first_violation(mode_with("lost_file")) is not None


def test_false_accusation_is_noticed(monkeypatch: pytest.MonkeyPatch) -> None:
    write = EndMark.write
    monkeypatch.setattr(EndMark, "write", lambda mark, number, at: write(mark, number, at + 1))
    assert first_violation(mode_with("power", "kill")) in ("damage", "a sound disk is accused")
