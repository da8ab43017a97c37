"""Bit rot in a node's own files: its WAL, its checkpoint, and its `node` and `format` files.

No other node has these byte for byte, so they cannot be repaired from a copy. The node must detect
the damage, and either rewrite them from memory or rejoin with an empty disk. The very end of the
log is spared: `rollbacks.py` corrupts that.
"""

from __future__ import annotations

from dataclasses import dataclass
from random import Random

from cute_logger.storage.errors import Damaged
from cute_logger.storage.folder import checkpoint
from cute_logger.storage.wal.frame import WalFrameReader, read_seed

from ..cluster import Cluster
from ..world.inodes import FileNode
from ..world.machine import DATA
from ..world.node import SimNode
from .rot import xor_mask

CHECKPOINT = f"{DATA}/checkpoint"


@dataclass(frozen=True, slots=True)
class CorruptedFolder:
    node: SimNode
    life: int
    """The node's process count (`SimNode.life`) at the time of the damage."""


class FolderRot:
    def __init__(self, world: Cluster, rng: Random) -> None:
        self._world = world
        self._rng = rng
        self._struck: list[CorruptedFolder] = []

    def corrupted_nodes(self) -> set[str]:
        """Return the nodes that have not restarted since their folder was corrupted."""
        self._struck = [each for each in self._struck if not _has_recovered(each)]
        return {each.node.id for each in self._struck}

    def corrupt_log(self, node: SimNode) -> None:
        """Corrupt WAL bytes that the WAL's own frames record as durable. The node must be down."""
        files = node.disk.files_below(f"{DATA}/wal")
        found = [(path, file) for path, file in files if path.endswith(".wal") and file.stable_size]
        if not found:
            return
        path, file = self._rng.choice(found)
        end = file.stable_size if path != files[-1][0] else _known_durable_bytes(node, path, file)
        if end:
            self._corrupt(node, path, file, end)
            # Before an unfinished file, the newest one counts as sealed here, and may lose its end.
            node.has_gone_back |= path == found[-1][0] != files[-1][0]

    def corrupt_checkpoint(self, node: SimNode) -> None:
        """Corrupt the node's checkpoint file; the node may be running."""
        self._corrupt_file(node, CHECKPOINT)

    def corrupt_node_file(self, node: SimNode) -> None:
        self._corrupt_file(node, f"{DATA}/{self._rng.choice(('node', 'format'))}")

    def is_repaired(self) -> bool:
        return not any(map(_has_bad_checkpoint, self._world.nodes.values()))

    def _corrupt_file(self, node: SimNode, path: str) -> None:
        file = node.disk.find_file(path)
        if file is not None and file.stable_size:
            self._corrupt(node, path, file, file.stable_size)

    def _corrupt(self, node: SimNode, path: str, file: FileNode, end: int) -> None:
        position = self._rng.randrange(end)
        count = min(self._rng.choice((1, 1, 30, 1000)), end - position)
        file.rot(position, xor_mask(self._rng, count))
        self._struck.append(CorruptedFolder(node, node.life))
        self._world.trace.add(f"{count} bytes rot at {position} of {node.id}{path}")


def _has_recovered(struck: CorruptedFolder) -> bool:
    """Return whether the node has completed a start, and so read its folder, since the damage."""
    return struck.node.process is not None and struck.node.life > struck.life


def _known_durable_bytes(node: SimNode, path: str, file: FileNode) -> int:
    """Return how many bytes of the newest WAL file a later frame records as durable."""
    disk = node.disk.synced_only(without="streams")
    opened = disk.open(path)
    reader = WalFrameReader(opened, read_seed(opened), position=0)
    known_durable = 0
    while reader.position < file.stable_size and reader.next() is not None:
        if reader.position <= file.stable_size:
            known_durable = reader.known_durable
    return known_durable


def _has_bad_checkpoint(node: SimNode) -> bool:
    if node.process is None or not node.disk.find_file(CHECKPOINT):
        return False
    node.disk.is_usable = True
    try:
        checkpoint.read(node.disk, CHECKPOINT)
    except Damaged:
        return True
    finally:
        node.disk.is_usable = False
    return False
