"""Disks that go back: to a snapshot, or by the loss of their log's last file or last write.

The log's end mark reveals the last two at the next start. That is the storage's part, which the
simulator runs; here such a disk simply has a new id, and its remaining data. A disk from a snapshot
keeps its id, until the real commit marks of a peer reveal it.
"""

from __future__ import annotations

from copy import copy
from typing import TYPE_CHECKING

from cute_logger.replication.raft.commit_marks import CommitMarks
from cute_logger.replication.raft.messages import PROTOCOL, Hello, Opening

from .disk import Disk, LogState, MemoryWal

if TYPE_CHECKING:
    from .cluster import Cluster, Node


def copy_of(disk: Disk) -> Disk:
    """Return another disk with the same id and contents."""
    twin = copy(disk)
    twin.replace_entries(list(disk.entries))
    return twin


def with_log_of(disk: Disk, earlier: LogState) -> Disk:
    """Return a copy of `disk` that has its checkpoint, but an earlier log."""
    twin = copy(disk)
    twin.term, twin.vote = earlier.term, earlier.vote
    twin.replace_entries(earlier.entries[: earlier.last_index])
    twin.install(disk.entries[: disk.checkpoint_index])
    return twin


def is_known_to_all(cluster: Cluster, node: Node, disk: Disk) -> bool:
    """Return whether the stored marks of every other node show that `disk` was rolled back.

    Raft survives such a rollback in every schedule. A node that does not know would admit the disk.
    """
    opening = Opening("a later run", disk.last_index, disk.last_term)
    hello = Hello(
        PROTOCOL, node.id, disk.cluster_id, None, disk.id, (node.id, 0), 0, "", opening=opening
    )
    others = (other.disk for other in cluster.nodes.values() if other is not node)
    return all(_stored_marks(other).refusal_of(hello) for other in others)


def _stored_marks(disk: Disk) -> CommitMarks:
    marks = CommitMarks.decode(disk.commit_marks)
    marks.begin_run(MemoryWal(disk, entry_bytes=1, is_cold=False), disk.cluster_id, disk.id, "")
    return marks
