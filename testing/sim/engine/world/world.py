"""The things that all nodes of a simulation share: time, randomness, network, watcher."""

from __future__ import annotations

from random import Random

from ..modes import Mode
from .clock import NodeClock
from .network import Network
from .scheduler import Scheduler, Trace
from .watch import Watcher

WALL_START_MS = 1_700_000_000_000


class World:
    def __init__(self, seed: int, mode: Mode, lines_max: int | None, scratch: str) -> None:
        """Make a world; `scratch` is a real folder, for files that cannot be simulated."""
        self.seed = seed
        self.scratch = scratch
        self.mode = mode = mode.variant_for(Random(f"mode {mode.name} {seed}"))
        self.rng = Random(f"{mode.name} {seed}")
        self.scheduler = Scheduler()
        self.trace = Trace(self.scheduler, lines_max)
        self.network = Network(
            self.scheduler,
            self.trace,
            Random(f"network {mode.name} {seed}"),
            delay_s=mode.delay_s,
            delay_s_min=mode.delay_s_min,
        )
        self.node_ids = [f"n{number}" for number in range(mode.nodes)]
        self.initial_members = self.node_ids[: mode.initial_members]
        """The nodes that bootstrap the cluster."""
        self.checks: Watcher
        self.is_healing = False
        """True in the healing phase, when no more faults are injected and no new requests start."""
        self.is_set_back = False
        """True once the restore scenario has begun, in which the cluster loses acknowledged data.
        """
        self.wall_shift_ms = 0
        """The total shift applied to all nodes' wall clocks together, in ms."""
        self.highest_shift_ms = 0
        """The highest value that `wall_shift_ms` has had."""
        self.clocks_unsure_until = 0.0
        """The virtual time until which nodes may still trust a clock that has jumped."""
        self.clock = NodeClock(0.0, 1.0)
        """The clock of the node that is currently running, which the product's code reads."""

    def monotonic(self) -> float:
        return self.clock.read(self.scheduler.now)

    def wall_ms(self) -> int:
        """Return the time that correct wall clocks show, in ms."""
        return WALL_START_MS + self.wall_shift_ms + int(self.scheduler.now * 1000)
