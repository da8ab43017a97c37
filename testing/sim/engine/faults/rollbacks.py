"""Faults by which a disk loses acknowledged entries that only the leader also has.

Each one stops all other followers for a moment, and then kills the leader and the node whose disk
goes back. The leader returns last. Unless the loss is noticed, the others elect a leader without
those entries. Only one machine of a cluster has such a disk.

A snapshot returns only if every other node has stored a mark that reveals it. Without that, no
voter can know.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from random import Random

from cute_logger.replication.raft.commit_marks import CommitMarks
from cute_logger.replication.raft.messages import PROTOCOL, Hello, Opening
from cute_logger.storage.folder.data_folder import COMMITS_NAME, LOG_END_NAME
from cute_logger.storage.mark_file import MarkFile
from cute_logger.storage.wal.end_mark import EndMark, LogEnd
from cute_logger.storage.wal.segment import segment_path

from ..cluster import Cluster
from ..world.disk import SimDisk
from ..world.machine import DATA
from ..world.node import SimNode

REPORTED_S = 1.5
"""Time after a snapshot in which the peers usually hear of a later entry."""
ALONE_S = 0.4
"""Time for which only the leader and the faulty disk get entries."""
LEADER_DOWN_S = 2.5
_PADDING_MAX = 7


class RollbackFaults:
    def __init__(self, world: Cluster, rng: Random, may_lose: Callable[[SimNode], bool]) -> None:
        """Choose the node; `may_lose` returns whether the cluster survives the loss of its data."""
        self._world = world
        self._may_lose = may_lose
        self._node = world.nodes[rng.choice(world.node_ids)]

    def lose_last_file(self, _: SimNode) -> None:
        self._stop_others(self._remove_newest_file)

    def corrupt_last_write(self, _: SimNode) -> None:
        self._stop_others(self._flip_last_frame)

    def return_to_snapshot(self, _: SimNode) -> None:
        node = self._node
        if node.process is None or node.disk.find_file(f"{DATA}/checkpoint.fetched"):
            return
        wal = node.process.core.journal.wal
        if wal.durable_lsn == wal.lsn:
            opening = Opening("a later run", wal.last_index, wal.last_term)
            hello = Hello(
                PROTOCOL, node.id, None, None, node.disk_id, (node.id, 0), 0, "", opening=opening
            )
            revert = partial(self._revert_if_known, node.disk.synced_only(without=""), hello)
            self._world.scheduler.after(REPORTED_S, partial(self._stop_others, revert))

    def _is_survivable(self) -> bool:
        return self._node.is_up and not self._world.is_healing and self._may_lose(self._node)

    def _stop_others(self, damage: Callable[[], bool]) -> None:
        if not self._is_survivable():
            return
        for other in self._world.nodes.values():
            if other is not self._node and not other.is_leader:
                other.kill(power=False)
                other.start_after(ALONE_S + 0.1)
        self._world.scheduler.after(ALONE_S, partial(self._strike, damage))

    def _strike(self, damage: Callable[[], bool]) -> None:
        node, leader = self._node, self._world.leader()
        if leader is None or not self._is_survivable():
            return
        for stopped, down_s in ((leader, LEADER_DOWN_S), (node, 0.1)):
            stopped.kill(power=False)
            stopped.start_after(down_s)
        node.disk.is_usable = True
        if damage():
            node.has_gone_back = True
            self._world.trace.add(f"the disk of {node.id} has gone back")
        node.disk.is_usable = False

    # ---- kinds of damage, each of which returns whether it has happened

    def _marked_end(self) -> LogEnd:
        node = self._node
        return EndMark(MarkFile(node.disk, f"{DATA}/{LOG_END_NAME}"), node.disk_id).read()

    def _remove_newest_file(self) -> bool:
        disk = self._node.disk
        path = segment_path(f"{DATA}/wal", self._marked_end().sequence)
        if not disk.exists(path):
            return False
        disk.remove(path)
        disk.sync_folder(f"{DATA}/wal")
        return True

    def _flip_last_frame(self) -> bool:
        end = self._marked_end()
        file = self._node.disk.find_file(segment_path(f"{DATA}/wal", end.sequence))
        if file is None:
            return False
        file.rot(end.position - _PADDING_MAX - 1, b"\x01")
        return True

    def _revert_if_known(self, snapshot: SimDisk, hello: Hello) -> bool:
        node = self._node
        others = (other for other in self._world.nodes.values() if other is not node)
        if node.disk_id != hello.disk_id or not all(_would_refuse(each, hello) for each in others):
            return False
        node.disk.revert(DATA, snapshot)
        return True


def _would_refuse(node: SimNode, hello: Hello) -> bool:
    """Return whether the marks that `node` has stored reveal the rollback in `hello`."""
    node.disk.is_usable = True
    payload = MarkFile(node.disk, f"{DATA}/{COMMITS_NAME}").read()
    node.disk.is_usable = False
    return CommitMarks.decode(payload).refusal_of(hello) is not None
