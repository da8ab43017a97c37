"""Helpers for tests of snapshot installation: a lagging node and a leader on simulated disks."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator
from random import Random
from typing import Any

from cute_logger.replication.config import Limits, ReplicaConfig, Timing
from cute_logger.replication.engine.recovery.startup import Recovered, recover
from cute_logger.replication.model.metrics import Counters
from cute_logger.replication.raft.core import RaftCore
from cute_logger.replication.raft.gate import Gate
from cute_logger.replication.raft.journal import RaftJournal
from cute_logger.replication.raft.messages import SnapshotData, SnapshotOffer, SnapshotRead
from cute_logger.replication.runtime.runtime import Jobs, Runtime
from cute_logger.replication.state import sections as snapshot
from cute_logger.replication.state.commands import CreateStream, encode_commands
from cute_logger.replication.streams.disk.checkpoints import Persistence
from cute_logger.replication.streams.disk.local_extent import LocalExtent
from cute_logger.replication.streams.disk.work_context import WorkContext
from cute_logger.replication.streams.snapshots.catchup import Catchup
from cute_logger.replication.streams.snapshots.staging import Piece, Staging, plan_pieces
from cute_logger.storage.folder import checkpoint
from cute_logger.storage.segments.names import store_path
from cute_logger.storage.wal.wal import Wal
from cute_logger.testing.sim.engine.world.disk import SimDisk
from support.applied import Applied
from support.in_turn import AtOnce, InTurn

from .checkpoints import log_states

HERE, THERE = 20, 60
"""The node's applied index, and the snapshot's index."""
SEGMENT_BYTES = 16 << 10
CONFIG = ReplicaConfig("n1", "/data", ("n1", 0), {}, limits=Limits(wal_segment_bytes=1 << 20))


def payload(index: int) -> memoryview:
    if index == 1:
        return memoryview(
            encode_commands([CreateStream("s", {"segment.bytes": SEGMENT_BYTES}, index)])
        )
    return memoryview(encode_commands([Applied().batch(b"%06d" % index * 200)]))


def grown(seed: int, last: int) -> tuple[SimDisk, Recovered]:
    """Return a node that has applied, written and checkpointed entries 1 … last."""
    disk = SimDisk(Random(seed))
    disk.is_usable = True
    node = recover(CONFIG, disk)
    machine, files = node.machine, node.stream_files
    for index in range(1, last + 1):
        machine.apply(index, 1, payload(index))
    created, machine.backlog.created = machine.backlog.created, []
    for stream in created:
        files.create(stream.id)
    taken = machine.backlog.take_unwritten()
    files.write(taken)
    machine.backlog.mark_written(taken)
    sections = snapshot.Snapshot(machine).sections(files.sync())
    checkpoint.save(disk, node.folder.path, sections)
    return disk, node


def persistence_of(
    node: Recovered, wal: Wal, disk: SimDisk, runtime: AtOnce | None = None
) -> Persistence:
    journal = RaftJournal(wal)
    gate = Gate(journal, lambda peer, message: None)
    core = RaftCore(node.members, timing=Timing(), journal=journal, gate=gate, machine=node.machine)
    context = WorkContext(
        jobs=Jobs(runtime or AtOnce(), lambda step, *args: step(*args)),
        core=core,
        machine=node.machine,
        stream_files=node.stream_files,
        folder=node.folder,
        files=disk,
        limits=Limits(wal_retain_bytes=1),
        measures=Counters(),
        propose=lambda command, size, settle: None,
        wake=lambda: None,
    )
    return Persistence(context)


def run_steps(steps: Iterator[None]) -> Any:
    """Run a generator to its end, and return its result."""
    try:
        while True:
            next(steps)
    except StopIteration as ending:
        return ending.value


def read_all(disk: SimDisk, path: str, start: int = 0) -> bytes:
    file = disk.open(path)
    return file.read_at(start, file.size() - start)


def fetched(seed: int) -> tuple[SimDisk, Staging, list[Piece], dict[int, LocalExtent]]:
    """Stage a snapshot on a lagging node; return its disk, staging area, pieces and extents."""
    source, leader = grown(seed, THERE)
    disk, node = grown(seed, HERE)
    staging = Staging(disk, node.folder)
    staging.begin()
    staging.write_checkpoint(0, read_all(source, checkpoint.path_in(leader.folder.path)))
    wanted = log_states(staging.checkpoint_sections())
    local = node.stream_files.local_extents(wanted)
    pieces = plan_pieces(wanted, local)
    for piece in pieces:
        path = store_path(leader.folder.stream_folder(piece.stream_id), piece.base_offset)
        staging.write_piece(piece, piece.start, read_all(source, path, piece.start))
    return disk, staging, pieces, local


def values(node: Recovered) -> list[bytes | None]:
    found: list[bytes | None] = []
    while batches := node.stream_files.read(1, len(found), 1 << 20):
        found += [record.value for batch in batches for record in batch.records()]
    return found


def is_whole(node: Recovered, index: int) -> bool:
    """Return whether the node's state and files are exactly those after entry `index`."""
    expected = [b"%06d" % number * 200 for number in range(2, index + 1)]
    return (
        node.machine.applied_index == index
        and node.machine.streams["s"].next_offset == len(expected)
        and values(node) == expected
        and node.wal.last_index >= index
    )


def catchup_of(
    disk: SimDisk,
    node: Recovered,
    runtime: Runtime,
    send: Callable[[Any], object],
    on_fetched: Callable[[], None] = lambda: None,
) -> Catchup:
    """Return a snapshot fetcher for the node, without a rate limit."""
    return Catchup(
        Staging(disk, node.folder),
        node.stream_files,
        Jobs(runtime, lambda step, *args: step(*args)),
        lambda peer, message: send(message),
        on_fetched,
        1 << 80,
    )


class Fetching:
    """A node's attempts to fetch the same snapshot as `fetched`."""

    def __init__(self, disk: SimDisk, node: Recovered) -> None:
        self.runtime = InTurn()
        self._asked = deque[SnapshotRead]()
        self._done = list[bool]()
        self.catchup = catchup_of(
            disk, node, self.runtime, self._asked.append, lambda: self._done.append(True)
        )

    def attempt(self, peer: str = "n2", until: Callable[[], bool] = lambda: False) -> bool:
        """Offer the snapshot, and serve it until the fetch stops; return whether it is complete."""
        source, leader = grown(0, THERE)
        size = len(read_all(source, checkpoint.path_in(leader.folder.path)))
        self.catchup.on_offer(peer, SnapshotOffer(1, 1, THERE, 1, size))
        while not until():
            if self.runtime.run_job():
                continue
            if not self._asked:
                break
            read = self._asked.popleft()
            self.catchup.on_data(peer, SnapshotData(read.request, _bytes_of(source, leader, read)))
        return bool(self._done)


def fetch(disk: SimDisk, node: Recovered) -> None:
    """Fetch the same snapshot as `fetched`, except the parts that are already staged."""
    assert Fetching(disk, node).attempt()


def _bytes_of(source: SimDisk, leader: Recovered, read: SnapshotRead) -> bytes:
    path = checkpoint.path_in(leader.folder.path)
    if read.stream_id is not None:
        path = store_path(leader.folder.stream_folder(read.stream_id), read.base_offset)
    return read_all(source, path, read.position)[: read.length]
