"""Faults that revert durable data on a disk to an older version with valid checksums.

Examples are a lost sector write, yesterday's file or checkpoint, and a machine restored from its
own copy. No checksum shows them; the node has to find out, or to live with it.

Only one machine of a cluster has such a disk, and faults that Raft cannot survive are left out. If
a node forgets a vote, or entries that only one other of three has, nodes that know less may elect a
leader. So a majority of others must have all that it forgets, and its term and vote must not have
changed.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from operator import xor
from random import Random

from ..cluster import Cluster
from ..world.disk import SimDisk
from ..world.machine import DATA
from ..world.node import SimNode
from .rot import Rot

SECTOR_BYTES = 512
LATER_S = (0.1, 0.5, 2.0, 5.0)
ATTEMPTS = 20

Restore = Callable[[SimNode, SimDisk], None]


@dataclass(frozen=True, slots=True)
class DiskSnapshot:
    """A node's durable disk contents at some moment, with its term and vote then."""

    disk: SimDisk
    term: int
    vote: str | None


class StaleDataFaults:
    def __init__(
        self, world: Cluster, rng: Random, rot: Rot, *, may_lose: Callable[[SimNode], bool]
    ) -> None:
        """Choose the node whose disk reverts data.

        `may_lose` returns whether the cluster would survive losing a given node's data.
        """
        self._world = world
        self._rng = rng
        self._rot = rot
        self._may_lose = may_lose
        self._node = world.nodes[rng.choice(world.node_ids)]
        """The only node whose disk reverts to old data."""

    def schedule_revert(self, kind: str, node: SimNode) -> None:
        """Snapshot the chosen node's disk, and schedule a revert to it; `node` is ignored."""
        if self._node.process is None:
            return
        wal = self._node.process.core.journal.wal
        if wal.durable_lsn == wal.lsn:
            memory = DiskSnapshot(self._node.disk.synced_only(without=""), wal.term, wal.vote)
            delay_s = self._rng.choice(LATER_S) * self._rng.uniform(0.5, 1.5)
            self._world.scheduler.after(delay_s, partial(self._revert_when_safe, kind, memory))

    def _revert_when_safe(self, kind: str, memory: DiskSnapshot, attempts: int = ATTEMPTS) -> None:
        """Revert to the snapshot once the cluster can survive it; try up to `attempts` times."""
        node = self._node
        if self._world.is_healing or not attempts:
            return
        forgets = kind not in ("old_checkpoint", "old_file")
        if not self._may_lose(node) or (forgets and not self._may_forget(memory)):
            again = partial(self._revert_when_safe, kind, memory, attempts - 1)
            self._world.scheduler.after(self._rng.uniform(0.0, 0.1), again)
            return
        restore: dict[str, Restore] = {
            "old_disk": partial(_revert_path, DATA),
            "old_log": partial(_revert_path, f"{DATA}/wal"),
            "old_checkpoint": partial(_revert_path, f"{DATA}/checkpoint"),
            "old_file": self._revert_file,
            "old_sector": self._revert_sector,
        }
        node.kill(power=self._rng.random() < 0.5)
        restore[kind](node, memory.disk)
        node.has_gone_back |= forgets
        self._world.trace.add(f"{node.id} has an {kind.replace('_', ' ')}")
        node.start_after(self._rng.uniform(0.1, 1.0))

    def _may_forget(self, memory: DiskSnapshot) -> bool:
        """Return whether the node can safely lose what it has logged since `memory` was taken.

        Other nodes that form a majority must have its whole log, and its term and vote must be
        unchanged.
        """
        process = self._node.process
        if process is None:
            return False
        wal = process.core.journal.wal
        others = [each.process for each in self._world.nodes.values() if each is not self._node]
        logs = [each.core.journal for each in others if each is not None]
        holders = [
            log
            for log in logs
            if log.wal.durable_index >= wal.last_index
            # A longer log may be a deposed leader's, with other entries.
            and (wal.last_index <= log.base_index or log.term_at(wal.last_index) == wal.last_term)
        ]
        is_held = 2 * len(holders) > len(self._world.nodes)
        return is_held and (memory.term, memory.vote) == (wal.term, wal.vote)

    def _revert_file(self, node: SimNode, old: SimDisk) -> None:
        """Revert one stream file that still exists to its version on the disk `old`."""
        files = [path for path, _ in old.files_below(f"{DATA}/streams")]
        kept = [path for path in files if node.disk.find_file(path) is not None]
        if kept:
            path = self._rng.choice(kept)
            _revert_path(path, node, old)
            self._on_file_changed(node, path, 0)

    def _revert_sector(self, node: SimNode, old: SimDisk) -> None:
        """Revert one sector that has changed to its contents on the disk `old`."""
        found = []
        for path, file in node.disk.files_below(DATA):
            then = old.find_file(path)
            if then is not None:
                now, was = file.contents()[1], then.contents()[1]
                for start in range(0, min(len(now), file.stable_size), SECTOR_BYTES):
                    sector = now[start : start + SECTOR_BYTES]
                    before = was[start : start + len(sector)].ljust(len(sector), b"\0")
                    if sector != before:
                        found.append((path, start, bytes(map(xor, sector, before, strict=False))))
        if found:
            path, start, mask = self._rng.choice(found)
            struck = node.disk.find_file(path)
            assert struck is not None
            struck.rot(start, mask)
            self._on_file_changed(node, path, start)

    def _on_file_changed(self, node: SimNode, path: str, position: int) -> None:
        if path.endswith(".log"):
            self._rot.watch(node, path, position)


def _revert_path(path: str, node: SimNode, old: SimDisk) -> None:
    node.disk.revert(path, old)
