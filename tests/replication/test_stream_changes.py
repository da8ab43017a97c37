"""The record of recent creations and deletions errs only toward reporting a change."""

from __future__ import annotations

from itertools import count

import pytest

from cute_logger.replication.api import stream_changes
from cute_logger.replication.api.stream_changes import StreamChanges
from cute_logger.replication.runtime import clock
from cute_logger.replication.state.batch_cache import BatchCache
from cute_logger.replication.state.commands import (
    Command,
    CreateStream,
    DeleteStream,
    encode_commands,
)
from cute_logger.replication.state.machine import StateMachine


class Node:
    def __init__(self) -> None:
        self.machine = StateMachine(BatchCache(0), 0)
        self.changes = StreamChanges()
        self.changes.attach(self.machine)

    def apply(self, *commands: Command, is_seen: bool = True) -> None:
        self.machine.apply(self.machine.applied_index + 1, 1, memoryview(encode_commands(commands)))
        if is_seen:
            self.changes.on_applied()
        self.machine.changed.clear()


def create(name: str) -> Command:
    return CreateStream(name, {}, 1, None)


def delete(name: str) -> Command:
    return DeleteStream(name, 1)


@pytest.fixture
def node(monkeypatch: pytest.MonkeyPatch) -> Node:
    monkeypatch.setattr(clock, "now", count().__next__)
    return Node()


def test_only_later_changes_of_the_same_name_count(node: Node) -> None:
    node.apply(*map(create, ("kept", "recreated", "deleted", "long-gone")))
    node.apply(delete("long-gone"))
    since = clock.now()
    assert not node.changes.was_any_created(since)
    assert not node.changes.was_any_deleted(since)
    node.apply(delete("recreated"), create("recreated"))
    node.apply(create("brief"), delete("brief"))
    node.apply(delete("deleted"))

    names = ("kept", "recreated", "deleted", "long-gone", "brief", "never")
    assert [name for name in names if node.changes.was_created(name, since)] == ["recreated"]
    assert [name for name in names if node.changes.was_deleted(name, since)] == ["deleted", "brief"]
    assert node.changes.was_any_created(since)
    assert node.changes.was_any_deleted(since)


def test_only_a_stream_that_follows_a_later_deletion_is_a_replacement(node: Node) -> None:
    node.apply(create("recreated"), create("long-gone"), delete("long-gone"))
    since = clock.now()
    node.apply(delete("recreated"), *map(create, ("recreated", "long-gone", "first")))
    names = ("recreated", "long-gone", "first", "never")
    assert [name for name in names if node.changes.was_replaced(name, since)] == ["recreated"]


def test_forgotten_changes_still_count(node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(stream_changes, "CHANGES_MAX", 2)
    since = clock.now()
    for name in "abcdefgh":
        node.apply(create(name))
    for name in "efgh":
        node.apply(delete(name))
    assert all(node.changes.was_created(name, since) for name in "abcd")
    assert all(node.changes.was_deleted(name, since) for name in "efgh")
    assert not node.changes.was_deleted("e", clock.now())


def test_snapshot_may_hide_any_deletion_but_no_creation(node: Node) -> None:
    node.apply(create("kept"), create("deleted"))
    since = clock.now()
    node.apply(delete("deleted"), create("new"), is_seen=False)
    node.changes.attach(node.machine)
    assert node.changes.was_deleted("deleted", since)
    assert node.changes.was_created("new", since)
    assert not node.changes.was_created("kept", since)
    assert node.changes.was_replaced("new", since)
    assert not node.changes.was_replaced("kept", since)


@pytest.mark.parametrize("is_seen", [True, False], ids=["applied", "in a snapshot"])
def test_creations_alone_replace_nothing(node: Node, is_seen: bool) -> None:
    node.apply(create("long-gone"), delete("long-gone"))
    since = clock.now()
    node.apply(create("first"), is_seen=is_seen)
    if not is_seen:
        node.changes.attach(node.machine)
    assert node.changes.was_created("first", since)
    assert not node.changes.was_replaced("first", since)
    assert not node.changes.was_any_deleted(since)
    assert not node.changes.was_deleted("never", since)


def test_snapshot_hides_a_stream_that_came_and_went(node: Node) -> None:
    since = clock.now()
    node.apply(create("brief"), delete("brief"), is_seen=False)
    node.changes.attach(node.machine)
    assert node.changes.was_deleted("brief", since)
