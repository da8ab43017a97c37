"""Kafka group metadata in the replicated state, and how apply validates commits against it."""

from __future__ import annotations

from typing import Any

import pytest

from cute_logger.replication.api.limits import limit_usage
from cute_logger.replication.errors import LeaseLost, LimitReached, StaleMember, UnknownGroup
from cute_logger.replication.model.group_metadata import (
    MEMBER_BYTES,
    Claim,
    Committer,
    ConsumerState,
    GroupMetadata,
    MemberRow,
)
from cute_logger.replication.state.commands import CommitOffset, CreateStream, DeleteGroup, PutGroup
from cute_logger.replication.state.sections import Snapshot, restore
from cute_logger.storage.log.state import LogState
from support.applied import Applied, lower


@pytest.fixture
def applied() -> Applied:
    applied = Applied()
    applied(CreateStream("s", {}, 0))
    return applied


def put(generation: int, *members: str, name: str = "g", removed: Any = None) -> PutGroup:
    """Return a group metadata command; a member is static if its id is `instance-number`."""
    rows = {
        each: MemberRow(each, each[0] if "-" in each else None, "", "", 1, 1, {"": b""})
        for each in members
    }
    return PutGroup(name, GroupMetadata(generation, "consumer", members=rows), removed, 0)


def commit(member: str, generation: int, instance: str | None = None) -> CommitOffset:
    committer = Committer(member, instance, generation)
    return CommitOffset("g", "s", 7, None, 0, may_be_ahead=True, committer=committer)


def reasons(results: list[Any]) -> list[str | None]:
    return [each.facts["reason"] if isinstance(each, StaleMember) else None for each in results]


def test_commit_is_validated_against_the_preceding_group_metadata(applied: Applied) -> None:
    applied(put(1, "a", "b", "c-1"))
    results = applied(commit("a", 1), put(2, "b", "c-2"), commit("a", 1), commit("b", 1))
    assert reasons(results) == [None, None, "unknown", "generation"]
    results = applied(commit("c-1", 2, "c"), commit("c-2", 2, "c"), commit("b", 2))
    assert reasons(results) == ["replaced", None, None]


def test_an_outsider_commits_only_while_the_group_is_empty(applied: Applied) -> None:
    outsider = commit("", -1)
    results = applied(commit("a", 1), outsider, put(1, "a"), outsider, put(2), outsider)
    assert reasons(results) == ["unknown", None, None, "unknown", None, None]


def test_a_change_names_only_the_members_that_it_concerns(applied: Applied) -> None:
    applied(put(1, "a", "b", "c"), put(2, "d", removed=["b", "never there"]))
    rosters = applied.machine.group_metadata
    assert (list(rosters.by_group["g"].members), rosters.size) == ([*"acd"], 3 * MEMBER_BYTES)


def test_a_group_is_deleted_once_it_has_no_members(applied: Applied) -> None:
    applied(put(1, "a"))
    assert isinstance(applied(DeleteGroup("g", 0)), LeaseLost)
    assert applied(put(2), DeleteGroup("g", 0)) == [None, None]
    assert isinstance(applied(DeleteGroup("g", 0)), UnknownGroup)


def test_empty_groups_are_evicted_for_active_ones(
    applied: Applied, monkeypatch: pytest.MonkeyPatch
) -> None:
    lower(monkeypatch, "kafka_groups", 2)
    applied(put(1, "a", name="x"), put(1, "a", name="y"))
    refused = applied(put(1, "a"))
    assert (type(refused), refused.facts["limit"]) == (LimitReached, "kafka_groups")
    assert applied(put(2, name="y"), put(1, "a")) == [None, None]
    assert list(applied.machine.group_metadata.by_group) == ["x", "g"]


def test_members_share_a_limit(applied: Applied, monkeypatch: pytest.MonkeyPatch) -> None:
    lower(monkeypatch, "kafka_members", 2 * MEMBER_BYTES)
    applied(put(1, "a", "b"))
    assert applied(put(1, "a", name="x")).facts["limit"] == "kafka_members"
    assert applied(put(2, "a", "c")) is None
    used = {each.name: each.used for each in limit_usage(applied.machine)}
    assert (used["kafka_groups"], used["kafka_members"]) == (1, 2 * MEMBER_BYTES)


def test_member_epochs_fence_commits_after_a_checkpoint(applied: Applied) -> None:
    state = ConsumerState(("s",), epoch=5, target={"s": 1}, assigned={"s": Claim(1, 3)})
    members = {"a": MemberRow("a", None, "", "", 1, 1, {}, consumer=state)}
    applied(PutGroup("g", GroupMetadata(6, members=members, is_incremental=True), None, 0))
    restored = Applied()
    restore(Snapshot(applied.machine).sections({1: LogState()}), restored.machine)
    assert vars(restored.machine.group_metadata) == vars(applied.machine.group_metadata)
    results = applied(*(commit("a", epoch) for epoch in (2, 3, 5, 6)))
    assert reasons(results) == ["epoch", None, None, "epoch"]


def test_checkpoint_has_group_metadata_and_its_eviction_order(
    applied: Applied, monkeypatch: pytest.MonkeyPatch
) -> None:
    many = [f"m{number}" for number in range(400)]
    applied(put(1, name="x"), put(1, *many), put(1, name="y"), put(2, name="x"))
    restored = Applied()
    restore(Snapshot(applied.machine).sections({1: LogState()}), restored.machine)
    lower(monkeypatch, "kafka_groups", 3)
    for each in (applied, restored):
        each(put(1, "a", name="z"))
        assert list(each.machine.group_metadata.by_group) == ["g", "x", "z"]
    assert vars(restored.machine.group_metadata) == vars(applied.machine.group_metadata)


def test_a_change_sizes_only_the_members_that_it_names(
    applied: Applied, monkeypatch: pytest.MonkeyPatch
) -> None:
    applied(put(1, *map(str, range(100))))
    sized: list[str] = []
    monkeypatch.setattr(MemberRow, "size", property(lambda row: sized.append(row.id) or 7))
    before = applied.machine.group_metadata.size
    applied(put(1, "2", "new", removed=["1", "1", "3", "nobody"]))
    assert sorted(sized) == ["1", "2", "2", "3", "new"]
    assert applied.machine.group_metadata.size == before - 7
