"""Invariants of an old cluster and its successors, which run concurrently after a site failover.

- Each cluster by itself has one leader in a term, and one entry at a Raft index.
- Only a cluster that was replaced is fenced.
- A fenced node acknowledges nothing. Once it has reported the fence, it neither leads nor serves,
  also after restarts, until an operator lifts the fence.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, NamedTuple

from cute_logger.replication.model.types import Receipt
from cute_logger.replication.raft.core import RaftCore
from cute_logger.replication.raft.members import Config
from cute_logger.replication.state.machine import StateMachine

from ..world.node import SimNode
from ..world.world import World
from .checks import Checks


class AckedAppend(NamedTuple):
    at: float
    cluster_id: str | None
    receipt: Receipt
    value: bytes


class SiteChecks(Checks):
    def __init__(self, world: World, nodes: Mapping[str, SimNode]) -> None:
        super().__init__(world, nodes)
        self.acks: list[AckedAppend] = []
        self.replaced: str | None = None
        """Id of the cluster that may be fenced."""
        self.fenced: set[str] = set()
        """Ids of the nodes that have reported a durable fence."""
        self._leaders: dict[tuple[str | None, int], str] = {}
        self._entries: dict[tuple[str | None, int], tuple[int, bytes]] = {}

    def check(self, node_id: str, core: RaftCore) -> None:
        members, process = core.members, self._nodes[node_id].process
        assert process is not None
        if members.fenced_by is not None and members.cluster_id != self.replaced:
            self.violate("fenced without reason", f"{node_id} by {members.fenced_by}")
        if process.engine.background.kept_fence is not None:
            self.fenced.add(node_id)
        if node_id in self.fenced and (core.is_leader or core.synced or not members.fenced_by):
            self.violate("the fence does not hold", node_id)
        term = members.cluster_id, core.term()
        if core.is_leader and self._leaders.setdefault(term, node_id) != node_id:
            self.violate("two leaders", f"{self._leaders[term]} and {node_id} in {term}")

    def on_applied(
        self,
        node_id: str,
        index: int,
        term: int,
        command: memoryview | None,
        results: list[Any],
        machine: StateMachine,
    ) -> None:
        entry = term, bytes(command or b"")
        if self._entries.setdefault((machine.cluster_id, index), entry) != entry:
            self.violate("states differ", f"{node_id} applies another entry {index}")

    def on_membership_applied(self, node_id: str, index: int, config: Config) -> None:
        """Check nothing: the clusters differ in their members."""

    def on_appended(self, node: SimNode, value: bytes, outcome: Any) -> None:
        """Record an acknowledged append, and check that the acknowledging node is not fenced."""
        if isinstance(outcome, Receipt):
            if node.members.fenced_by is not None:
                self.violate("the fence does not hold", f"{node.id} acknowledges {outcome}")
            now = self._world.scheduler.now
            self.acks.append(AckedAppend(now, node.members.cluster_id, outcome, value))

    def acks_of(self, cluster_id: str | None, since: float = 0.0) -> list[AckedAppend]:
        return [each for each in self.acks if each.cluster_id == cluster_id and each.at >= since]
