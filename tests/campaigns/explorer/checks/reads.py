"""Linearizable reads: an index covers all commits, and rests on a majority's fresh messages.

Each packet carries a moment after which its sender was provably in the message's term. A reply
proves the moment at which the leader sent the message that it echoes, and a request its own.
"""

from __future__ import annotations

from collections.abc import Callable

from cute_logger.replication.raft.messages import (
    Alive,
    AppendEntries,
    ReadIndexReply,
    ReadIndexRequest,
)

from .exemptions import Exemption
from .part import Checks
from .records import NEVER, Packet


class ReadChecks(Checks):
    def __init__(self, observer) -> None:
        super().__init__(observer)
        self.served = 0
        """The number of reads that have got an index."""
        self._accepted: dict[tuple[str, int, int], Packet] = {}
        """The messages of leaders that were not stale, by sender, term and sequence number."""
        self._requests: dict[tuple[str, int], int] = {}
        """The moment at which each follower's request was sent, by sender and number."""

    # ---- confirmations, at the follower

    def before_leader_message(self, packet: Packet) -> None:
        message = packet.message
        if message.term >= self.wal.term:
            self._accepted[packet.sender, message.term, message.sequence] = packet

    def on_echo_sent(self, peer: str, packet: Packet) -> None:
        """Check that an `AppendReply` or an `Alive` echoes only a number of its own term."""
        message = packet.message
        if not message.sequence:
            return
        echoed = self._accepted.get((peer, message.term, message.sequence))
        if echoed is None:
            self.fail("echo of another term", f"sends {message} to {peer}")
        is_heartbeat = isinstance(echoed.message, AppendEntries) and not echoed.message.entries
        if isinstance(message, Alive) and not is_heartbeat:
            self.fail("Alive for more than a heartbeat", f"echoes {echoed.message}")
        packet.proves = echoed.sent_at

    def on_request_sent(self, peer: str, packet: Packet) -> None:
        request = packet.message
        if not request.term:
            return
        is_serving = self.core.synced and self.process.members.fenced_by is None
        if request.term != self.wal.term or not is_serving:
            self.fail("request confirms too much", f"sends {request}")
        packet.proves = packet.sent_at

    # ---- confirmations, at the leader

    def before_echo(self, packet: Packet) -> None:
        tenure, message = self.observer.tenure, packet.message
        if tenure is None or message.term != tenure.term or not message.sequence:
            return
        self._record_confirmation(packet)
        tenure.echoed[packet.disk_id] = max(tenure.echoed.get(packet.disk_id, 0), message.sequence)

    def after_echo(self, packet: Packet) -> None:
        """Check the numbers that the leader keeps of a follower, by which it confirms reads."""
        progress = self.core.last_disk(packet.sender)  # its whole `Progress`
        if progress is None:
            return
        number = max(progress.sequence, progress.confirmed)
        if number > self.observer.tenure.echoed.get(packet.disk_id, 0):
            self.fail("confirmation is unfounded", f"counts {number} after {packet.message}")

    def before_request(self, packet: Packet) -> None:
        self._requests[packet.sender, packet.message.request] = packet.sent_at
        tenure = self.observer.tenure
        if tenure is not None and packet.message.term == tenure.term:
            self._record_confirmation(packet)

    def _record_confirmation(self, packet: Packet) -> None:
        confirmed = self.observer.tenure.confirmed
        confirmed[packet.disk_id] = max(confirmed.get(packet.disk_id, NEVER), packet.proves)

    def _confirmed_since(self, index: int) -> int:
        """Check an index that this node gives; return since when a majority has confirmed it."""
        tenure = self.observer.tenure
        if tenure is None or not self.core.is_leader:
            self.fail("read index without a leader", f"gives {index}")
        if self.process.members.fenced_by is not None:
            self.fail("fence does not hold", f"gives the read index {index}")
        if index < tenure.noop_index:
            self.fail("read index precedes the no-op", f"gives {index}")
        moments = {**tenure.confirmed, self.disk.id: self.observer.next_moment()}
        voters = self.wal.membership.voters.values()
        latest_first = sorted((moments.get(disk_id, NEVER) for disk_id in voters), reverse=True)
        return latest_first[len(voters) // 2]

    def on_index_sent(self, peer: str, packet: Packet) -> None:
        reply = packet.message
        if reply.index is None:
            return
        packet.proves = self._confirmed_since(reply.index)
        if packet.proves < self._requests[peer, reply.request]:
            self.fail("read is not confirmed", f"sends {reply} to {peer}")
        incoming = self.observer.incoming
        if incoming is not None and isinstance(incoming.message, ReadIndexRequest):
            self._check_shortcut(incoming)

    def _check_shortcut(self, request: Packet) -> None:
        """Check the conditions under which a request needs no round of heartbeats."""
        if request.message.term != self.wal.term:
            self.fail("read skips its round", f"is confirmed by {request.message}")
        if not self.wal.membership.is_majority({self.disk.id, request.disk_id}):
            self.fail("read skips its round", f"is no majority with {request.disk_id}")
        needed = max(self.observer.tenure.noop_index, self.wal.membership.index)
        if self.process.applied_index < needed or self.core.is_transferring:
            self.fail("read skips its round", "is new, changes members, or hands over")

    # ---- the client

    def new_read(self) -> Callable[[int | None], None]:
        """Begin a read, and return the callback that checks its index."""
        began_at = self.observer.next_moment()
        committed = len(self.history.committed)

        def on_index(index: int | None) -> None:
            if index is None:
                return
            incoming = self.observer.incoming
            is_forwarded = incoming is not None and isinstance(incoming.message, ReadIndexReply)
            confirmed_since = incoming.proves if is_forwarded else self._confirmed_since(index)
            if confirmed_since < began_at:
                self.fail("read is not confirmed", f"gets {index} from before the read began")
            if index < committed:
                self.fail("stale read", f"gets {index}, but {committed} was committed before")
            self._count_read()

        return on_index

    def _count_read(self) -> None:
        cluster = self.observer.cluster
        self.served += 1
        cluster.counts["reads"] += 1
        if self.history is not cluster.histories[-1]:
            cluster.counts[Exemption.OLD_MAJORITY] += 1
