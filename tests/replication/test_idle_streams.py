"""The setting `delete.idle.ms`: which streams are deleted or kept, and what readers see."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest

from cute_logger.replication.errors import ConditionFailed, InvalidRequest, UnknownStream
from cute_logger.replication.model.patterns import Patterns
from cute_logger.replication.state.commands import (
    AcquireLease,
    AlterStream,
    CommitOffset,
    CreateStream,
    DeleteStream,
    HoldBatch,
    RegisterProducer,
    TrimStream,
    WorkJobs,
)
from cute_logger.replication.state.global_order import removals
from cute_logger.replication.state.idle_streams import due_deletions
from cute_logger.replication.state.sections import Snapshot, restore
from cute_logger.storage.log.log import LogState
from support.applied import Applied

IDLE_MS = 1_000
CONFIG: dict[str, Any] = {"delete.idle.ms": IDLE_MS}


@pytest.fixture
def applied() -> Applied:
    """A stream of two partitions, whose only record was just trimmed."""
    applied = Applied()
    applied(CreateStream("s", CONFIG, 0, 2))
    applied.append(b"old", stream="s@1")
    applied.now += 10 * IDLE_MS
    applied(TrimStream("s@1", 1, 0))
    return applied


def is_deleted(applied: Applied) -> bool:
    """Apply the leader's deletion, and check that its outcome is the one
    that the leader expects."""
    is_due = [*due_deletions(applied.machine, applied.now)] == ["s"]
    outcome = applied(DeleteStream("s", 0, if_idle=True))
    assert outcome is None if is_due else isinstance(outcome, ConditionFailed)
    assert len(applied.machine.streams) == (0 if is_due else 2)
    return is_due


def restarted(applied: Applied) -> Applied:
    streams, other = applied.machine.streams.values(), Applied()
    logs = {each.id: LogState(each.next_offset, each.next_offset) for each in streams}
    restore(Snapshot(applied.machine).sections(logs), other.machine)
    other.now = applied.now
    return other


def test_stream_is_deleted_once_it_has_been_empty_for_that_long(applied: Applied) -> None:
    applied(CommitOffset("finished", "s@1", 1, None, 0))
    applied.now += IDLE_MS - 1
    applied = restarted(applied)
    assert not is_deleted(applied)
    applied.now += 1
    assert is_deleted(applied)
    assert isinstance(applied.append(b"late"), UnknownStream)


def _open_transaction(applied: Applied) -> None:
    holder = applied(RegisterProducer("p", 0, None, True, 60_000))
    batch = applied.batch(b"held", stream="s@1", producer=(*holder, 0))
    assert applied(HoldBatch(holder, 0, batch, 0)) is None


USES: dict[str, Callable[[Applied], object]] = {
    "append": lambda applied: applied.append(b"new", stream="s@1"),
    "creation": lambda applied: applied(CreateStream("s", CONFIG, 0)),
    "other setting": lambda applied: applied(AlterStream("s", {"retention.ms": 1}, 0)),
    "lease": lambda applied: applied(AcquireLease("g", "s", "m", 60_000, 0)),
    "group behind": lambda applied: applied(CommitOffset("g", "s@1", 0, None, 0)),
    "workers": lambda applied: applied(WorkJobs("g", "s", "m", [], [], [], 1, 1_000, 0)),
    "open transaction": _open_transaction,
}


@pytest.mark.parametrize("use", USES)
def test_use_after_the_leaders_decision_keeps_the_stream(applied: Applied, use: str) -> None:
    applied.now += IDLE_MS
    assert [*due_deletions(applied.machine, applied.now)] == ["s"]
    USES[use](applied)
    assert not is_deleted(applied)


def test_idempotency_key_keeps_the_stream_for_its_window(applied: Applied) -> None:
    applied.append(b"new", key="k")
    applied(TrimStream("s", 1, 0))
    applied.now += applied.machine.streams["s"].keys.window_ms
    assert not is_deleted(applied)
    applied.now += 1
    assert is_deleted(applied)


def test_setting_can_be_turned_off_and_excludes_immutability(applied: Applied) -> None:
    assert isinstance(applied(AlterStream("s", {"immutable": True}, 0)), InvalidRequest)
    applied(AlterStream("s", {"delete.idle.ms": -1}, 0))
    applied.now += 10 * IDLE_MS
    assert not is_deleted(applied)


@pytest.mark.parametrize(
    ("pattern", "may_have_lost"),
    [
        *((each, True) for each in ("chat-*", "*", "c*", "chat-10", "a,chat-1*@1")),
        *((each, False) for each in ("orders-*", "chat", "chat-2*", "chats*")),
    ],
)
def test_forgotten_deletions_are_a_gap_only_for_patterns_that_may_match(
    pattern: str, may_have_lost: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(removals, "DELETIONS_MAX", 1)
    applied, indexes = Applied(), []
    for name in ("chat-10", "chat-11", "stock", "last"):
        applied(CreateStream(name, {}, 0))
        indexes.append(applied.append(b"x", stream=name).index)
        applied(DeleteStream(name, 0))
    table, patterns = restarted(applied).machine.removals, Patterns(pattern)
    assert (table.summarize_evicted(patterns, 0, indexes[-1]) is not None) == may_have_lost
    assert table.summarize_evicted(patterns, indexes[2], indexes[-1]) is None
