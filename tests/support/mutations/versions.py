"""Deliberate bugs in the compatibility between nodes of two versions."""

from __future__ import annotations

import pytest

from cute_logger.replication.engine.engine import Engine
from cute_logger.replication.levels import FIRST_LEVEL
from cute_logger.replication.raft.core import RaftCore
from cute_logger.replication.state import sections as snapshot
from cute_logger.testing.sim.engine.modes import Mode
from support.mutations.registry import mutation

RESTLESS = Mode(
    "versions",
    {"other_build": 1},
    fault_every_s=0.4,
    appenders=1,
    readers=0,
    consumers=0,
    claimers=0,
    workers=0,
    duration_s=12.0,
    has_indexes=False,
    varies=False,
)
"""A mode whose only fault is that machines switch builds."""


@mutation(
    "the level rises before all nodes know it", "Engine._common_level", "versions", is_rare=True
)
def _(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Engine, "_common_level", lambda self: self.level)


@mutation("who went back counts as upgraded", "RaftCore.all_replied", RESTLESS, is_rare=True)
def _(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(RaftCore, "all_replied", lambda self, sequence: True)


@mutation("the feature level is not in the checkpoint", "Snapshot.sections", "versions")
def _(patch: pytest.MonkeyPatch) -> None:
    original = snapshot.Snapshot.__init__

    def init(self: snapshot.Snapshot, *args: object) -> None:
        original(self, *args)
        self._level = FIRST_LEVEL

    patch.setattr(snapshot.Snapshot, "__init__", init)
