"""Deliberate bugs in membership changes."""

from __future__ import annotations

from collections.abc import Set as AbstractSet
from dataclasses import replace
from typing import Any

import msgspec
import pytest

from cute_logger.replication.engine.recovery import startup
from cute_logger.replication.raft import core as raft
from cute_logger.replication.raft.bootstrap import Bootstrap
from cute_logger.replication.raft.leading import Leadership
from cute_logger.replication.raft.members import Members
from cute_logger.replication.state.sections import Snapshot
from support.mutations.registry import ONE_APPENDER, mutation

REMOVALS = replace(
    ONE_APPENDER,
    name="removals",
    faults={"reshape": 3, "add": 6},
    fault_every_s=0.5,
    nodes=5,
    duration_s=5.0,
)


@mutation("two changes of members at once", "Leadership.may_change_members", REMOVALS, is_rare=True)
def changes_overlap(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Leadership, "may_change_members", lambda self: True)
    patch.setattr(raft, "is_one_step", lambda old, new: True)


@mutation(
    "a majority with empty disks founds a cluster", "Bootstrap.has_quorum", "mounts", is_rare=True
)
def majority_bootstraps(patch: pytest.MonkeyPatch) -> None:
    def suffices(self: Bootstrap, others: AbstractSet[str]) -> bool:
        return 2 * (1 + len(others)) > len(self._members.newest.voters())

    patch.setattr(Bootstrap, "has_quorum", suffices)


@mutation(
    "the members in the log are not read at the start",
    "startup._collect_members",
    "members",
    is_rare=True,
)
def _(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(startup, "MEMBERS", b"never")


@mutation("the members are not in the snapshot", "Snapshot.__init__", "members")
def _(patch: pytest.MonkeyPatch) -> None:
    original = Snapshot.__init__

    def init(self: Snapshot, *args: Any) -> None:
        original(self, *args)
        self.meta = msgspec.structs.replace(self.meta, members=None, members_index=0)

    patch.setattr(Snapshot, "__init__", init)


@mutation("an empty disk votes under its old id", "Members.may_vote", "members", is_rare=True)
def any_disk_votes(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Members, "may_vote", lambda self, addressed: True)


@mutation("an empty node ignores its cluster", "Bootstrap._claimants", "growth", is_rare=True)
def claims_are_ignored(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Bootstrap, "_claimants", lambda self: [])
