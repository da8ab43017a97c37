"""Faults that last until the liveness check has ended."""

from __future__ import annotations

import math
from collections.abc import Callable
from functools import partial
from itertools import permutations
from random import Random

from cute_logger.replication.runtime.runtime import WorkerThread

from ..cluster import Cluster
from ..limits import LIMITS
from ..world.network import BadLink
from ..world.node import SimNode
from ..world.scheduler import Step

FOREVER_S = 1e6
DISK_DELAYS_S = (0.07, 0.1, 0.3, 1.0, 1.5, 3.0)
LINK_DELAYS_S = (0.07, 0.15, 0.3, 0.45)
"""One-way delays. A round trip must stay below a second, the time that a node gives a dial."""
DIRECTIONS = ("in", "out", "both")
PAUSES_S = (0.15, 0.3, 0.6)
STALLS_S = ((1.0, 2.0), (1.0, 3.0), (1.7, 2.7), (1.9, 4.0), (0.5, 1.5))
"""The length and the period of a disk's stalls."""
BANDWIDTHS = (5_000, 12_000, 40_000)
"""Bytes per second of a narrow link. On the narrowest, an entry outlasts an election timeout."""
DISK_PARTS = tuple(thread.value for thread in WorkerThread)
UNSTEADY = ("stalling_disk", "narrow_links")
"""The faults whose delays vary with time or load."""
SLOW = ("slow_disk", "slow_wal", "slow_streams", "slow_process", "throttled", "slow_links")
"""The faults with which a node can still be part of a majority."""
ABSENT = ("dead", "frozen", "isolated", "hung_disk")
"""The faults with which a node acknowledges nothing."""


class LastingFaults:
    """Breaks nodes, each with a severity drawn at random, and keeps them broken until `end`."""

    def __init__(self, world: Cluster, rng: Random) -> None:
        self.broken_links: set[frozenset[str]] = set()
        """Single broken links. Neither end is more to blame for one than the other."""
        self._world = world
        self._rng = rng
        self._has_ended = False
        self._frozen: list[SimNode] = []
        self.actions: dict[str, Callable[[SimNode], object]] = {
            "dead": self._kill,
            "frozen": self._freeze,
            "crash_loop": self._crash_repeatedly,
            "slow_process": partial(self._throttle, 0.001),
            "throttled": partial(self._throttle, 0.1),
            "short_disk": self._fill_disk,
            "isolated": self._isolate,
            "broken_link": self._break_link,
            "one_way": lambda node: self._impair(node, BadLink(is_blocked=True)),
            "slow_links": lambda node: self._impair(node, BadLink(rng.choice(LINK_DELAYS_S))),
            "lossy_links": lambda node: self._impair(node, BadLink(0.0, rng.choice((0.4, 0.5)))),
            "flapping_links": self._flap,
            "stalling_disk": lambda node: self._stall_disk(node, *rng.choice(STALLS_S)),
            "narrow_links": self._narrow_links,
        }
        """Each kind of fault, as a function that injects it and returns its severity, if any."""
        for name in ("disk", "wal", "streams", "reads"):
            parts = DISK_PARTS if name == "disk" else (name,)
            self.actions[f"slow_{name}"] = partial(self._delay_disk, parts, DISK_DELAYS_S)
            self.actions[f"hung_{name}"] = partial(self._delay_disk, parts, (math.inf,))

    def limit_all(self) -> str:
        """Give all nodes the same narrow links, slow disks or stalls; return a description."""
        world, rng = self._world, self._rng
        kind = rng.choice(("links", "links", "links", "disks", "stalls"))
        if kind == "links":
            link = BadLink(bytes_per_s=rng.choice(BANDWIDTHS))
            for source, target in permutations(world.node_ids, 2):
                world.network.impair(source, target, link)
            return f"links of {link.bytes_per_s} bytes/s"
        if kind == "disks":
            delay_s = rng.choice((0.0, 0.02, 0.07))
            for node in world.nodes.values():
                self._delay_disk(DISK_PARTS, (delay_s,), node)
            return f"disks of {delay_s} s"
        stall_s, period_s = rng.choice(STALLS_S)
        for node in world.nodes.values():
            stall = partial(self._stall, node, stall_s)
            world.scheduler.after(rng.uniform(0, period_s), partial(self._repeat, period_s, stall))
        return f"stalls of {stall_s} s every {period_s} s"

    def end(self) -> None:
        """End the faults that `Faults.heal` does not."""
        self._has_ended = True
        self._world.network.reset_cuts()
        for node in self._world.nodes.values():
            node.disk.delays_s = {}
        for node in self._frozen:
            node.kill(power=False)  # its clock would take the backlog of messages for a busy loop

    def _repeat(self, period_s: float, step: Step) -> None:
        if not self._has_ended:
            step()
            self._world.scheduler.after(period_s, partial(self._repeat, period_s, step))

    def _peers(self, node: SimNode) -> list[str]:
        return [peer for peer in self._world.node_ids if peer != node.id]

    def _kill(self, node: SimNode) -> None:
        node.kill(power=self._rng.random() < 0.5)
        node.starts_at = None

    def _freeze(self, node: SimNode) -> None:
        self._frozen.append(node)
        node.pause(FOREVER_S)

    def _crash_repeatedly(self, node: SimNode) -> str:
        def crash() -> None:
            self._kill(node)
            node.start_after(0.2)

        self._repeat(period_s := self._rng.choice((1.0, 3.0)), crash)
        return f"every {period_s} s"

    def _throttle(self, running_share: float, node: SimNode) -> str:
        pause_s = self._rng.choice(PAUSES_S)
        self._repeat(pause_s / (1 - running_share), partial(node.pause, pause_s))
        return f"pauses of {pause_s} s"

    def _delay_disk(
        self, parts: tuple[str, ...], delays_s: tuple[float, ...], node: SimNode
    ) -> str:
        node.disk.delays_s = dict.fromkeys(parts, delay_s := self._rng.choice(delays_s))
        return f"{delay_s} s"

    def _stall_disk(self, node: SimNode, stall_s: float, period_s: float) -> str:
        self._repeat(period_s, partial(self._stall, node, stall_s))
        return f"for {stall_s} s every {period_s} s"

    def _stall(self, node: SimNode, stall_s: float) -> None:
        node.disk.stalled_until = self._world.scheduler.now + stall_s

    def _narrow_links(self, node: SimNode) -> str:
        return self._impair(node, BadLink(bytes_per_s=self._rng.choice(BANDWIDTHS)))

    def _fill_disk(self, node: SimNode) -> None:
        node.disk.room_bytes = LIMITS.disk_reserve_bytes // self._rng.choice((2, 20))

    def _cut(self, node: SimNode, peers: list[str], duration_s: float) -> None:
        for peer in peers:
            self._world.network.cut(node.id, peer, duration_s)
            self._world.network.cut(peer, node.id, duration_s)

    def _isolate(self, node: SimNode) -> None:
        self._cut(node, self._peers(node), FOREVER_S)

    def _break_link(self, node: SimNode) -> str:
        peer = self._rng.choice(self._peers(node))
        self.broken_links.add(frozenset((node.id, peer)))
        self._cut(node, [peer], FOREVER_S)
        return f"to {peer}"

    def _flap(self, node: SimNode) -> str:
        down_s, up_s = self._rng.choice(
            ((0.3, 0.3), (0.45, 0.6), (0.8, 1.5), (2.0, 2.0), (6.0, 2.0))
        )
        self._repeat(down_s + up_s, partial(self._cut, node, self._peers(node), down_s))
        return f"down {down_s} s, up {up_s} s"

    def _impair(self, node: SimNode, link: BadLink) -> str:
        direction = self._rng.choice(("in", "out") if link.is_blocked else DIRECTIONS)
        for peer in self._peers(node):
            if direction != "in":
                self._world.network.impair(node.id, peer, link)
            if direction != "out":
                self._world.network.impair(peer, node.id, link)
        return f"{direction} {link}"
