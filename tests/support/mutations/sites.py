"""Deliberate bugs in fencing and other features for a second site."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from cute_logger.replication.engine.health.follower_lag import FollowerLag
from cute_logger.replication.engine.recovery import forced_recovery
from cute_logger.replication.raft import fence
from cute_logger.replication.raft.bootstrap import Bootstrap
from cute_logger.replication.raft.core import RaftCore
from cute_logger.replication.raft.members import Members
from cute_logger.replication.raft.messages import Behind
from cute_logger.replication.transport import admission
from cute_logger.storage.folder.data_folder import DataFolder
from cute_logger.testing.sim.engine.modes import MODES
from support.mutations.registry import mutation

SITES = replace(
    MODES["sites"],
    faults={},
    readers=1,
    consumers=0,
    claimers=0,
    workers=0,
    duration_s=2.0,
    has_indexes=False,
    has_operator=False,
    varies=False,
)


@mutation("the old cluster is not told of the new one", "admission.succession_of", SITES)
def _(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(admission, "succession_of", lambda members, cluster_id: None)


@mutation("a fence is not written down", "DataFolder.keep_fence", SITES)
def _(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(DataFolder, "keep_fence", lambda self, fence: None)


@mutation("a fenced node goes on serving", "RaftCore._retire", SITES)
def fence_is_ignored(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(RaftCore, "_retire", lambda self: None)


@mutation("a fenced node does not tell its peers", "admission.succession_of", SITES, is_rare=True)
def _(patch: pytest.MonkeyPatch) -> None:
    def succession_of(members: Members, cluster_id: str | None) -> Any:
        return None if members.fenced_by else fence.succession_of(members, cluster_id)

    patch.setattr(admission, "succession_of", succession_of)


@mutation(
    "nodes that return do not wait for the learner",
    "Bootstrap.awaits_learners",
    SITES,
    is_rare=True,
)
def learners_are_not_awaited(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Bootstrap, "awaits_learners", lambda self: False)


@mutation("a rehearsal fences", "forced_recovery.force", SITES, is_rare=True)
def _(patch: pytest.MonkeyPatch) -> None:
    original = forced_recovery.force

    def force(*args: Any, is_rehearsal: bool = False, **options: Any) -> Any:
        return original(*args, **options)

    patch.setattr(forced_recovery, "force", force)


@mutation("a lifted fence comes back", "DataFolder.overruled", SITES, is_rare=True)
def _(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(DataFolder, "overruled", ())


@mutation("a silent learner seems to have everything", "FollowerLag.lag_of", SITES)
def _(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(FollowerLag, "lag_of", lambda self, peer: Behind(0, 0, 0))
