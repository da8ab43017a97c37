"""The faults of nodes and of requests, and the choice among them."""

from __future__ import annotations

import asyncio
import signal
from collections import Counter
from collections.abc import Collection
from random import Random
from typing import Final

from cute_logger.testing.cluster import ProcessCluster
from support.waiting import DEADLINE_S

from .history import Fault, now

LATE_REQUEST: Final = "late-request"
LOST_RESPONSE: Final = "lost-response"
REQUEST_FAULTS: Final = {LATE_REQUEST: 0.06, LOST_RESPONSE: 0.04}
"""The share of the write requests that get each fault."""
NODE_FAULTS: Final = {
    "freeze-leader": 5,
    "freeze-followers": 2,
    "kill-leader": 2,
    "kill-followers": 1,
    "stop-leader": 1,
    "kill-all": 1,
}
"""The number of times that each fault occurs in one shuffled cycle."""
SETTINGS: Final = (
    "--election-timeout-min=1s",
    "--election-timeout-max=2s",
    "--check-quorum=2s",
    "--append-period=250ms",
)
"""Timeouts with which starved nodes keep a leader, while most freezes still cause an election."""


class Faults:
    """Injects the faults that are named in `enabled`."""

    def __init__(self, cluster: ProcessCluster, enabled: Collection[str], seed: int) -> None:
        self.cluster = cluster
        self.leader_changes = 0
        self._enabled = enabled
        self._leader: str | None = None
        self._cycle: list[str] = []
        self._for_nodes = Random(f"{seed} nodes")
        self._for_requests = Random(f"{seed} requests")
        self._released = asyncio.Event()

    async def find_leader(self) -> str:
        """Wait until all nodes follow one leader. Raises AssertionError if a node has exited."""
        for name, process in self.cluster.processes.items():
            assert process.poll() is None, f"{name} exited with status {process.returncode}"
        leader = await self.cluster.leader()
        if self._leader not in (None, leader):
            self.leader_changes += 1
        self._leader = leader
        return leader

    async def disturb_nodes(self) -> Fault | None:
        """Inject the next fault, heal it, and wait for a leader; return None if none is enabled."""
        if not self._cycle:
            self._cycle = [
                name for name in Counter(NODE_FAULTS).elements() if name in self._enabled
            ]
            self._for_nodes.shuffle(self._cycle)
        if not self._cycle:
            return None
        name = self._cycle.pop()
        action, target = name.split("-")
        nodes = await self._choose_victims(target)
        duration_s = self._for_nodes.uniform(1, 4)
        start = now()
        if action == "freeze":
            self.cluster.signal(signal.SIGSTOP, *nodes)
            await asyncio.sleep(duration_s)
            self.cluster.signal(signal.SIGCONT, *nodes)
        else:
            self.cluster.signal(signal.SIGKILL if action == "kill" else signal.SIGTERM, *nodes)
            for node in nodes:
                await asyncio.to_thread(self.cluster.processes[node].wait, DEADLINE_S)
            await asyncio.sleep(duration_s)
            self.cluster.start(*nodes)
        fault = Fault(f"{name} {','.join(nodes)}", start, now())
        await self.find_leader()
        return fault

    async def _choose_victims(self, target: str) -> list[str]:
        """Return all nodes, or a minority with or without the leader."""
        leader = await self.find_leader()
        followers = [node for node in self.cluster.http if node != leader]
        self._for_nodes.shuffle(followers)
        if target == "all":
            return [leader, *followers]
        candidates = [leader, *followers] if target == "leader" else followers
        return candidates[: self._for_nodes.randint(1, len(followers) // 2)]

    def choose_node(self, *, may_lead: bool) -> str:
        """Return a node for a request. The leader is the one from before the current fault."""
        nodes = [node for node in self.cluster.http if may_lead or node != self._leader]
        return self._for_requests.choice(nodes)

    def choose_request_fault(self) -> str:
        """Return the fault of a write request; mostly none, as an empty string."""
        for name, share in REQUEST_FAULTS.items():
            if name in self._enabled and self._for_requests.random() < share:
                return name
        return ""

    async def delay_request(self) -> None:
        """Wait briefly; for half of the requests, only after `release_requests`."""
        if self._for_requests.random() < 0.5:
            await self._released.wait()
        await asyncio.sleep(self._for_requests.uniform(0, 1.2) ** 2)

    async def delay_error(self) -> None:
        """Leave time for other programs' calls between a lost response and its retry."""
        await asyncio.sleep(self._for_requests.uniform(0, 0.8))

    def release_requests(self) -> None:
        self._released.set()
        self._released.clear()
