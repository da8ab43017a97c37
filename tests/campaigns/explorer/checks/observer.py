"""Passes all that one process does to the checks that it concerns."""

from __future__ import annotations

from typing import TYPE_CHECKING

from cute_logger.replication.raft import messages as wire
from cute_logger.replication.raft.upstream import MEMBERS
from cute_logger.storage.wal.wal import Entry

from ..disk import Change, HardState, Truncation
from .commits import CommitChecks
from .elections import ElectionChecks
from .fences import FenceChecks
from .marks import MarkChecks
from .members import MemberChecks
from .reads import ReadChecks
from .records import Packet, Tenure, Violation
from .replication import ReplicationChecks

if TYPE_CHECKING:
    from ..cluster import Cluster
    from ..process import Process

NEED_DURABLE_TERM = frozenset(
    [wire.AppendEntries, wire.SnapshotOffer, wire.AppendReply, wire.VoteRequest, wire.Vote]
)
"""The messages whose term must be on the sender's disk. An `Alive` promises nothing."""
SENDS_MAX = 1000
"""The number of messages in one step from which a node counts as stuck in a loop."""


class Observer:
    def __init__(self, process: Process, cluster: Cluster) -> None:
        self.process = process
        self.cluster = cluster
        self.incoming: Packet | None = None
        """The message that the process is handling."""
        self.tenure: Tenure | None = None
        """The term that the process leads, until the end of the step in which it steps down."""
        self.hellos: dict[str, wire.Hello] = {}
        self._sends = 0

        self.elections = elections = ElectionChecks(self)
        self.replication = replication = ReplicationChecks(self)
        self.commits = commits = CommitChecks(self)
        self.reads = reads = ReadChecks(self)
        self.members = members = MemberChecks(self)
        self.fences = FenceChecks(self)
        self.marks = MarkChecks(self)
        self._on_send = {
            wire.PreVoteRequest: [elections.on_pre_vote_request_sent],
            wire.PreVoteReply: [elections.on_pre_vote_reply_sent],
            wire.VoteRequest: [elections.on_vote_request_sent],
            wire.Vote: [elections.on_vote_sent],
            wire.TimeoutNow: [elections.on_timeout_now_sent],
            wire.AppendEntries: [replication.on_entries_sent, members.on_entries_sent],
            wire.SnapshotOffer: [replication.on_offer_sent],
            wire.CommitNotice: [replication.on_notice_sent],
            wire.AppendReply: [replication.on_reply_sent, reads.on_echo_sent],
            wire.Alive: [reads.on_echo_sent],
            wire.ReadIndexRequest: [reads.on_request_sent],
            wire.ReadIndexReply: [reads.on_index_sent],
            wire.Report: [self.marks.on_report_sent],
        }
        self._before_receive = {
            wire.PreVoteReply: [elections.before_pre_vote_reply],
            wire.Vote: [elections.before_vote],
            wire.TimeoutNow: [elections.before_timeout_now],
            wire.AppendEntries: [reads.before_leader_message, replication.before_entries],
            wire.SnapshotOffer: [reads.before_leader_message, replication.before_offer],
            wire.AppendReply: [replication.before_response, reads.before_echo],
            wire.Alive: [replication.before_response, reads.before_echo],
            wire.ReadIndexRequest: [reads.before_request],
        }
        self._after_receive = {
            wire.PreVoteReply: [elections.after_message_with_term],
            wire.AppendEntries: [elections.after_leader_message, commits.after_leader_message],
            wire.SnapshotOffer: [elections.after_leader_message],
            wire.CommitNotice: [commits.after_leader_message],
            wire.AppendReply: [
                elections.after_message_with_term,
                replication.after_response,
                reads.after_echo,
            ],
            wire.Alive: [replication.after_response, reads.after_echo, members.after_alive],
        }

    def next_moment(self) -> int:
        self.cluster.moment += 1
        return self.cluster.moment

    # ---- messages

    def on_send(self, peer: str, message: wire.Message) -> Packet:
        process = self.process
        kind = type(message)
        if self.cluster.on_send is not None:
            self.cluster.on_send(process.id, peer, message)
        self._sends += 1
        if self._sends > SENDS_MAX:
            raise Violation("endless exchange", f"{process.id} keeps sending in one step")
        if kind in NEED_DURABLE_TERM and message.term > process.disk.term:
            facts = f"{process.id} sends {message}, but its disk has term {process.disk.term}"
            raise Violation("term is not durable", facts)
        packet = Packet(message, process.id, process.disk.id, self.next_moment())
        if process.members.fenced_by is not None:
            self.fences.on_send(message)
        for check in self._on_send.get(kind, ()):
            check(peer, packet)
        return packet

    def before_receive(self, packet: Packet) -> None:
        self.incoming = packet
        message = packet.message
        term = self.process.wal.term
        their_term = getattr(message, "term", 0) or term
        self.cluster.last_delivery = (
            type(message),
            getattr(message, "success", None),
            their_term < term,
            their_term > term,
        )
        for check in self._before_receive.get(type(message), ()):
            check(packet)

    def after_receive(self, packet: Packet) -> None:
        if self.process.members.fenced_by is None:
            for check in self._after_receive.get(type(packet.message), ()):
                check(packet)
        self.incoming = None

    def on_introduced(self, hello: wire.Hello) -> None:
        self.marks.on_introduced(hello)
        previous = self.hellos.get(hello.node)
        self.hellos[hello.node] = hello
        if self.tenure is not None:
            if previous is None or previous.disk_id != hello.disk_id:
                self.tenure.grace_at = self.process.node.now
            self.replication.check_match_index(hello.node, hello.disk_id)

    def on_disconnected(self, peer: str) -> None:
        self.elections.on_disconnected(peer)

    # ---- the log

    def before_write(self, change: Change) -> None:
        if self.process.members.fenced_by is not None:
            self.fences.before_write(change)
        if type(change) is HardState:
            self.elections.before_hard_state(change)
        elif type(change) is Truncation:
            self.replication.before_truncation(change.from_index)
        elif not self.process.core.is_leader:
            self.replication.before_follower_append(change)
        else:
            self._before_leader_append(change)

    def _before_leader_append(self, entry: Entry) -> None:
        if self.tenure is None or self.tenure.term != self.process.wal.term:
            self.tenure = self.elections.on_elected(entry)
        self.replication.before_leader_append(entry)
        if entry.payload[:1] == MEMBERS:
            self.commits.check_commit_index()  # by the members that were in force for it
            self.members.before_change(entry)

    def before_persist(self, change: Change) -> None:
        if type(change) is Entry:
            self.replication.before_persist(change)

    # ---- the end of a step

    def after_event(self) -> None:
        self._sends = 0
        self.commits.check_commit_index()
        self.commits.check_local_reads()
        self.replication.check_loaded_entries()
        self.elections.check_role()
        self.members.check_members()
        if self.tenure is not None and not self.process.core.is_leader:
            self.commits.on_stepped_down()
            self.tenure = None

    def after_tick(self) -> None:
        self.after_event()
        if self.tenure is not None:
            self.elections.check_quorum()
        if self.process.members.fenced_by is not None:
            self.fences.after_tick()
        else:
            self.elections.check_still_follows()

    def on_ended(self) -> None:
        self.elections.on_ended()
