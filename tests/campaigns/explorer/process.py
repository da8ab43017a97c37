"""One run of a node, from its recovery to its crash: the real `RaftCore`, and what surrounds it.

This class stands in for `engine/recovery/startup.py`, `engine/engine.py` and the state machine.
It decides nothing about Raft, and shows all that goes in and out of the core to an `Observer`.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from cute_logger.replication.engine.health.reports import LEADERLESS_S
from cute_logger.replication.engine.log_writer import LOAD_BYTES
from cute_logger.replication.raft.commit_marks import CommitMarks
from cute_logger.replication.raft.core import RaftCore
from cute_logger.replication.raft.gate import Gate
from cute_logger.replication.raft.journal import RaftJournal
from cute_logger.replication.raft.members import Config, Member, Members
from cute_logger.replication.raft.messages import (
    CommitMark,
    Hello,
    Message,
    ReadIndexReply,
    ReadIndexRequest,
    Report,
)
from cute_logger.replication.raft.read_barrier import ReadBarrier
from cute_logger.replication.raft.snapshot_offers import SnapshotMark
from cute_logger.storage.wal.wal import Entry

from .checks.observer import Observer
from .checks.records import Packet
from .disk import Change, MemoryWal
from .environment import TIMING

if TYPE_CHECKING:
    from .cluster import Cluster, Node


class ObservedWal(MemoryWal):
    observer: Observer | None = None

    def write(self, change: Change) -> None:
        if self.observer is not None:
            self.observer.before_write(change)
        super().write(change)


class Process:
    def __init__(self, node: Node, cluster: Cluster) -> None:
        shape = cluster.shape
        self._cluster = cluster
        self.started_at = cluster.moment
        self.node = node
        self.id = node.id
        self.disk = node.disk
        self.history = cluster.history_of(node.disk)
        self.applied_index = self.disk.checkpoint_index
        self.is_apply_paused = False
        self.needs_tick = True
        self.is_accused = False
        """True once a peer has shown that this disk was rolled back."""
        self.snapshot_index: int | None = None
        """The Raft index of the snapshot that is being fetched."""
        self.loads: dict[int, tuple[list[Entry], int]] = {}
        """The reads from the disk that are running, with the journal's generation, by index."""

        self.wal = ObservedWal(self.disk, entry_bytes=shape.entry_bytes, is_cold=shape.is_cold)
        if self.wal.term < self.wal.last_term:
            self.wal.set_hard_state(self.wal.last_term, None)
        self.members = self._recover_members(shape.founder_ids)
        self._announced_changes = self.members.changes
        journal = RaftJournal(self.wal)
        gate = Gate(journal, self.send, lambda: node.links.reconnect())
        self.core = RaftCore(self.members, timing=TIMING, journal=journal, gate=gate, machine=self)
        self.core.bootstrap.exclude_lost(cluster.lost_founders)
        if shape.has_subscribers:
            self.core.watch_subscribers(["a reader"])
        self.barrier = ReadBarrier(self.core, gate, token=f"{cluster.starts:06x}000000")
        self.observer = Observer(self, cluster)
        self.wal.observer = self.observer

    def _recover_members(self, founders: str) -> Members:
        disk = self.disk
        listed = Config.of(Member(name, name, 0) for name in {*founders, self.id})
        members = Members(self.id, disk.id, listed, joins=disk.joins)
        applied = [each for each in disk.memberships if each.index <= disk.checkpoint_index]
        for membership in applied[-1:] + disk.memberships[len(applied) :]:
            members.add(membership.index, membership.config)
        members.cluster_id = disk.cluster_id
        members.fenced_by = disk.fence
        members.overruled = disk.overruled
        members.marks = CommitMarks.decode(disk.commit_marks)
        members.marks.begin_run(self.wal, disk.cluster_id, disk.id, f"run {self._cluster.starts}")
        return members

    # ---- the engine

    def iterate(self) -> None:
        """Run what one iteration of the engine does for Raft."""
        core = self.core
        self.needs_tick = False
        if self.barrier.is_requested:
            self.barrier.poll()
        core.tick()
        self.wal.begin_flush()
        if core.journal.wanted:
            self._begin_loads()
        self._exchange_snapshots()
        if self.members.changes != self._announced_changes:
            self._announced_changes = self.members.changes
            self.node.links.set_members(self.members)
        if core.backlog:
            self.needs_tick = True
        self.observer.after_tick()

    def _begin_loads(self) -> None:
        journal = self.core.journal
        for start in sorted(journal.wanted - self.loads.keys()):
            if start >= self.wal.first_index:
                entries = self.wal.read_from_disk(start, LOAD_BYTES)
                self.loads[start] = entries, journal.generation
        journal.wanted.clear()

    def end_load(self) -> None:
        start = next(iter(self.loads))
        entries, generation = self.loads.pop(start)
        self.core.journal.add_loaded(start, entries, generation)
        self.core.on_entries_loaded()
        self.needs_tick = True

    def _exchange_snapshots(self) -> None:
        snapshots = self.core.snapshots
        if snapshots.take_request():
            index = self.disk.checkpoint_index
            snapshots.offer(SnapshotMark(index, self.wal.term_at(index), size=1))
        received = snapshots.take_received()
        if received is not None:
            _, offer = received
            self.snapshot_index = offer.index
        if self.snapshot_index is not None and self.snapshot_index <= self.core.commit_index():
            self.snapshot_index = None

    def persist(self, count: int | None = None) -> None:
        """Write the first `count` changes of the running flush to the disk; by default all."""
        for change in self.wal.in_flight[:count]:
            self.disk.before_last_write = None
            self.observer.before_persist(change)
            self.disk.apply(change)

    def end_flush(self) -> None:
        before = self.disk.state()
        self.persist()
        self.disk.before_last_write = before
        self.wal.end_flush()
        self.disk.fence = self.members.fenced_by
        self.core.on_durable()
        self.core.gate.release()
        if self.wal.buffered or self.core.has_work():
            self.needs_tick = True

    def send_reports(self) -> None:
        """Send this node's commit mark, and the member list by which peers admit other nodes."""
        self.core.advance_commit_mark()
        self._store_marks()
        if self.members.is_known:
            ids = tuple(member.id for member in self.members.newest.members)
            report = Report(
                0, members=(self.members.index, ids), commit_mark=self.members.marks.own
            )
            for peer in self.node.links.outbound:
                self.send(peer, report)

    def _store_marks(self) -> None:
        self.disk.commit_marks = self.members.marks.encode(self.members.cluster_id)

    def update_leaderless(self) -> None:
        self.members.is_leaderless = self.core.silence_s() > LEADERLESS_S

    # ---- the network: the gate's output, and the `Inbox` of the links

    def send(self, peer: str, message: Message) -> None:
        packet = self.observer.on_send(peer, message)
        target = self._cluster.nodes[peer].disk
        if target in self.history.disks:
            self._cluster.strays.record(self.disk, target, packet)
        self.node.links.emit(peer, packet)

    def receive(self, peer: str, packet: Packet) -> None:
        self.observer.before_receive(packet)
        if self._handle(peer, packet.message):
            self.needs_tick = True
        self.observer.after_receive(packet)

    def _handle(self, peer: str, message: Message) -> bool:
        """Pass a message to its part, and return whether a tick has to follow."""
        kind = type(message)
        if kind is ReadIndexRequest:
            self.barrier.on_request(peer, message)
        elif kind is ReadIndexReply:
            self.barrier.on_reply(message)
        elif kind is Report:
            self.members.record_peer_config(peer, *message.members)
            self.members.record_mark(self.observer.hellos[peer], message.commit_mark)
            self._store_marks()
        else:
            return self.core.receive(peer, message)
        return True

    def on_introduced(self, peer: str, hello: Hello) -> None:
        self.core.bootstrap.on_introduced(hello)
        self.core.on_introduced(peer, hello.disk_id)
        self.observer.on_introduced(hello)
        self.needs_tick = True

    def on_connected(self, peer: str) -> None:
        self.core.on_connected(peer)
        self.needs_tick = True

    def on_disconnected(self, peer: str) -> None:
        self.observer.on_disconnected(peer)
        self.core.on_disconnected(peer)
        self.needs_tick = True

    def on_mark_lost(self, peer: str, mark: CommitMark) -> None:
        if (reason := self.members.marks.describe_rollback(peer, mark)) is not None:
            self.observer.marks.on_accused(reason)
            self.is_accused = True

    # ---- the state machine, whose whole state is `applied_index`

    def ready(self) -> bool:
        return not self.is_apply_paused

    def apply_membership(self, index: int, config: Config) -> None:
        self.observer.commits.on_membership_applied(index, config)
        self.members.cluster_id = self.history.cluster_id
        self.disk.cluster_id = self.history.cluster_id

    def apply(self, index: int, term: int, command: memoryview | None) -> int:
        self.observer.commits.on_applied(index, term, command)
        self.applied_index = index
        return index
