"""Bit rot in streams' segments and offset indexes, also on nodes that are down.

Each byte, and all around it, stays right on a majority, so another node has whatever one has lost.
In the end all must be repaired without an operator.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from random import Random

from cute_logger.storage.batches.batch import parse_batch
from cute_logger.storage.errors import CorruptBatch
from cute_logger.storage.segments.names import generation_of, parse_stem

from ..cluster import Cluster
from ..world.inodes import FileNode
from ..world.machine import DATA
from ..world.node import SimNode

APART_BYTES = 16 << 10
"""The minimum distance between corrupted ranges on two nodes; no simulated batch is larger."""
RUN_BYTES_MAX = 2_000


@dataclass(frozen=True, slots=True)
class CorruptedRange:
    """A garbled range in a segment of one node."""

    node: SimNode
    path: str
    position: int

    def is_corrupt(self, *, synced_too: bool) -> bool:
        """Return whether the file reads as damaged or, with `synced_too`, its synced copy does."""
        file = self.node.disk.find_file(self.path)
        if file is None:
            return False
        now, synced = file.contents()
        return not (_is_intact(now) and (_is_intact(synced) or not synced_too))

    def is_in_use(self) -> bool:
        """Return whether the segment is in use: files of deleted and trimmed ones linger."""
        process = self.node.process
        if process is None:
            return True
        folder, _, name = self.path.rpartition("/")
        stream_id, segment = int(folder.rpartition("/")[2]), parse_stem(name.removesuffix(".log"))
        assert segment is not None
        files = process.recovered.stream_files
        return files.generation_at(stream_id, segment.base_offset) == segment.generation

    def is_near(self, path: str, position: int) -> bool:
        """Return whether repairing this range could need a peer's bytes at `path`, `position`."""
        if self.path == path:
            return abs(self.position - position) < APART_BYTES
        # Compaction moves bytes between the files of a stream.
        is_same_stream = self.path.rpartition("/")[0] == path.rpartition("/")[0]
        return is_same_stream and generation_of(self.path) + generation_of(path) > 0


class Rot:
    def __init__(self, world: Cluster, rng: Random) -> None:
        self._world = world
        self._rng = rng
        self._struck: list[CorruptedRange] = []
        self._staging_ids: set[int] = set()
        """Ids of all staging streams seen on any node so far."""

    def corrupt_segment(self, node: SimNode) -> None:
        """Garble some durable bytes of a segment."""
        processes = (each.process for each in self._world.nodes.values() if each.process)
        self._staging_ids.update(
            *(process.recovered.machine.staging_streams for process in processes)
        )
        target = self._pick_byte(node, ".log")
        if target is None:
            return
        path, file, position = target
        self._struck = [each for each in self._struck if each.is_corrupt(synced_too=True)]
        if any(
            each.node is not node and self._is_near(each, path, position) for each in self._struck
        ):
            return
        count = self._rng.choice((1, 1, 100, RUN_BYTES_MAX))
        file.rot(position, xor_mask(self._rng, count))
        self.watch(node, path, position)
        self._world.trace.add(f"{count} bytes rot at {position} of {node.id}{path}")

    def _is_staging(self, path: str) -> bool:
        return int(path.split("/")[-2]) in self._staging_ids

    def _is_near(self, struck: CorruptedRange, path: str, position: int) -> bool:
        """Like `CorruptedRange.is_near`, but materializing also moves bytes between streams."""
        is_moved = any(
            self._is_staging(source) and generation_of(target)
            for source, target in ((path, struck.path), (struck.path, path))
        )
        return is_moved or struck.is_near(path, position)

    def watch(self, node: SimNode, path: str, position: int) -> None:
        """Record a damaged range, so that rot spares other nodes' copies until it is repaired."""
        self._struck.append(CorruptedRange(node, path, position))

    def corrupt_index(self, node: SimNode) -> None:
        target = self._pick_byte(node, ".index")
        if target is not None:
            path, file, position = target
            file.rot(position, xor_mask(self._rng, self._rng.choice((1, 8, 100))))
            self._world.trace.add(f"an index rots at {position} of {node.id}{path}")

    def is_repaired(self) -> bool:
        return not any(self.describe())

    def describe(self) -> Iterator[str]:
        """Yield a line for each segment in use that is still damaged."""
        # All files, not only those struck: a node that has filled a short one with zeros and was
        # restarted since finds the damage only by the scrub.
        for node in self._world.nodes.values():
            for path, _ in node.disk.files_below(f"{DATA}/streams"):
                each = CorruptedRange(node, path, 0)
                if path.endswith(".log") and each.is_corrupt(synced_too=False) and each.is_in_use():
                    yield f"{node.id}{path} is rotten"

    def _pick_byte(self, node: SimNode, suffix: str) -> tuple[str, FileNode, int] | None:
        files = node.disk.files_below(f"{DATA}/streams")
        found = [(path, file) for path, file in files if path.endswith(suffix) and file.stable_size]
        if not found:
            return None
        staging = [each for each in found if self._is_staging(each[0])]  # they are few, and go soon
        path, file = self._rng.choice(staging if staging and self._rng.random() < 0.7 else found)
        return path, file, self._rng.randrange(file.stable_size)


def xor_mask(rng: Random, count: int) -> bytes:
    """Return an XOR pattern of `count` bytes: one bit of a single byte, or every byte changed."""
    if count == 1:
        return bytes([1 << rng.randrange(8)])
    return bytes(rng.randrange(1, 256) for _ in range(count))


def _is_intact(segment: bytes) -> bool:
    position = 0
    try:
        while position < len(segment):
            position += parse_batch(segment, position).size
    except CorruptBatch:
        return False
    return True
