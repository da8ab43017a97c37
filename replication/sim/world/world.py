"""What all machines of a simulation share: time, chance, the network, and who watches them."""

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
        """`scratch`: a folder of the real disk, for what cannot be on a simulated one."""
        self.seed = seed
        self.scratch = scratch
        self.mode = mode = mode.drawn(Random(f"mode {mode.name} {seed}"))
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
        """Those that begin the cluster."""
        self.checks: Watcher
        self.is_healing = False
        """Faults and new requests have ended."""
        self.is_set_back = False
        """Clients remember what the cluster does not, or not any more."""
        self.wall_shift_ms = 0
        """By how much all wall clocks have jumped together."""
        self.clocks_unsure_until = 0.0
        """So long nodes may take a clock for right that is not any more."""
        self.clock = NodeClock(0.0, 1.0)
        """That of whichever node runs now: the time that code sees."""

    def monotonic(self) -> float:
        return self.clock.read(self.scheduler.now)

    def wall_ms(self) -> int:
        """What the clocks show that are right."""
        return WALL_START_MS + self.wall_shift_ms + int(self.scheduler.now * 1000)
