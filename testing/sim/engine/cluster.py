"""A simulated cluster, on which clients and faults act."""

from __future__ import annotations

from copy import deepcopy

from .checks.checks import Checks
from .modes import Mode
from .world.clock import NodeClock
from .world.node import SimNode
from .world.world import World


class Cluster(World):
    """A simulated `World` with its nodes and their invariant checks."""

    def __init__(self, seed: int, mode: Mode, lines_max: int | None, scratch: str) -> None:
        super().__init__(seed, mode, lines_max, scratch)
        self.nodes: dict[str, SimNode] = {}
        self.checks: Checks = Checks(self, self.nodes)
        drift = self.mode.clock_drift
        for node_id in self.node_ids:
            rate = 1.0 + self.rng.uniform(-drift, drift)
            node = SimNode(node_id, self, NodeClock(self.rng.uniform(10.0, 1000.0), rate))
            self.nodes[node_id] = node
            self.network.add(node)

    def reset(self, checks: Checks | None = None) -> None:
        """Drop all scheduled steps, and use `checks` or new checks. All nodes must be down."""
        self.scheduler.clear()
        self.checks = checks or Checks(self, self.nodes)
        self.is_healing = False

    def snapshot_checks(self) -> Checks:
        """Return a snapshot of the checks, to resume from when a backup taken now is restored."""
        return deepcopy(self.checks, {id(each): each for each in (self, self.nodes)})

    def leader(self) -> SimNode | None:
        """Return the node that believes it leads in the highest term, if any."""
        leaders = [node for node in self.nodes.values() if node.is_leader]
        return max(leaders, key=_term, default=None)


def _term(node: SimNode) -> int:
    assert node.process is not None
    return node.process.core.term()
