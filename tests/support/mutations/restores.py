"""Deliberate bugs in clusters that are restored from a copy."""

from __future__ import annotations

from random import Random

import pytest

from cute_logger.replication.engine.recovery import forced_recovery
from cute_logger.replication.engine.recovery.startup import open_folder
from cute_logger.replication.state.groups import GroupTable
from cute_logger.testing.sim.engine.modes import Mode
from cute_logger.testing.sim.engine.world.disk import SimDisk
from cute_logger.testing.sim.engine.world.node import SimNode
from support.mutations.registry import mutation

RESTORED = Mode(
    "restored",
    readers=1,
    claimers=0,
    workers=0,
    duration_s=3.0,
    has_indexes=False,
    has_operator=False,
    is_restored=True,
    varies=False,
)


@mutation("a restored cluster gives out numbers again", "forced_recovery._bootstrap", RESTORED)
def _(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(forced_recovery, "GIVEN_SINCE", 0)
    patch.setattr(GroupTable, "skip_leases", lambda *_: None)


@mutation("another cluster's copy is restored", "forced_recovery.force", RESTORED)
def _(patch: pytest.MonkeyPatch) -> None:
    original = SimNode.restore

    def restore(self: SimNode, copy: SimDisk, cluster_id: str) -> None:
        """Restore from an empty cluster's disk instead of from `copy`."""
        other = SimDisk(Random(0))
        other.is_usable = True
        open_folder(self._config(), other).close()
        other.end_process()
        original(self, other, None)  # type: ignore[arg-type]

    patch.setattr(SimNode, "restore", restore)
