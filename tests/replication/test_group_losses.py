"""The log lines on lost records have a limited rate, and their tables are bounded."""

from __future__ import annotations

import pytest

from cute_logger.replication.api.monitoring import losses
from cute_logger.replication.api.monitoring.losses import GroupLosses
from cute_logger.replication.api.monitoring.pairs import Pair
from cute_logger.replication.runtime import clock

A, B, C = (Pair(group, "orders") for group in "abc")


@pytest.fixture
def flush_at(monkeypatch, caplog):
    """A function that flushes at a time, and returns the group and the records of each line."""
    monkeypatch.setattr(clock, "now", lambda: 0)

    def flush(table: GroupLosses, now: float) -> list[tuple[str | None, int]]:
        monkeypatch.setattr(clock, "now", lambda: now)
        caplog.clear()
        table.flush()
        return [(getattr(line, "group", None), line.records) for line in caplog.records]

    return flush


def test_losses_beyond_the_rate_are_summed_and_logged_later(flush_at, monkeypatch) -> None:
    monkeypatch.setattr(losses, "LINES_MAX", 2)
    table = GroupLosses(())
    table.add(*A, 1, is_leader=True)
    assert flush_at(table, 0) == [("a", 1)]
    for pair in A, A, B, C:
        table.add(*pair, 2, is_leader=True)
    assert flush_at(table, 1) == [("b", 2)]
    assert flush_at(table, losses.PERIOD_S) == [("a", 4), ("c", 2)]


def test_a_full_table_still_counts_the_pairs_that_have_a_series(flush_at, monkeypatch) -> None:
    monkeypatch.setattr(losses, "PAIRS_MAX", 1)
    table = GroupLosses({C})
    for pair in A, B, C:
        table.add(*pair, 1, is_leader=True)
    assert flush_at(table, 0) == [("a", 1), (None, 2)]
    assert table.totals == {A: 1, C: 1}
    flush_at(table, losses.RECENT_S)
    assert (table.totals, table.recent) == ({C: 1}, {})


def test_a_follower_only_remembers_a_loss(flush_at) -> None:
    table = GroupLosses(())
    table.add(*A, 3, is_leader=False)
    assert flush_at(table, 0) == []
    assert (table.totals, table.recent[A].records) == ({}, 3)
