"""The follower's part: append and acknowledge the leader's entries. Invariants: `core.py`."""

from __future__ import annotations

import logging
from collections.abc import Sized

from ...storage.wal.wal import Entry
from ..runtime import clock
from .applying import Applier
from .context import RaftContext
from .elections import Elections
from .fatal import CommitConflict, Fatal
from .members import decode_config
from .messages import Alive, AppendEntries, AppendReply, CommitNotice, SnapshotOffer
from .upstream import FOLLOWER, MEMBERS, Peer

logger = logging.getLogger(__name__)


class Follower:
    """Handles a leader's messages. Unless they are stale, they make this node its follower.

    It never truncates a committed entry, and commits only entries that it has verified against the
    leader's log.
    """

    def __init__(self, context: RaftContext, elections: Elections, applier: Applier) -> None:
        self._context = context
        self._raft = context.raft
        self._journal = context.journal
        self._wal = context.journal.wal
        self._gate = context.gate
        self._members = context.members
        self._roster = context.roster
        self._elections = elections
        self._applier = applier
        self.subscribers: tuple[Sized, ...] = ()
        """The tables of the readers that wait for new records on this node."""
        self.accepted_at = float("-inf")
        """When a leader's message was last accepted."""
        self._agreed = (0, 0)
        """(term, Raft index) up to which this log is known to match the leader's of that term."""
        self._alive_at = float("-inf")
        """The earliest time at which the next `Alive` keepalive may be sent."""
        self._has_leader_reconnected = False
        """True until the leader proves, on its new connection, that it has not resigned."""

    # ---- AppendEntries

    def on_append_entries(self, node: Peer, message: AppendEntries) -> None:
        """Handle AppendEntries. The numbers are the receiver's steps in the paper's figure 2."""
        # 1. Reject a stale term.
        if not self._accept_leader(node, message):
            return
        journal = self._journal
        entries = message.entries
        if self._context.disk.is_full and not self._has_room_for(entries):
            entries = []
        verified = message.prev_index + len(entries)
        # 2. Reject unless the log has the previous entry, with the same term.
        if message.prev_index > self._wal.last_index:
            self._reply(node, message, self._wal.last_index + 1, success=False)
            return
        if message.prev_index < journal.base_index:
            # Entries up to the base index are committed, so they must match.
            skipped = entries[: journal.base_index - message.prev_index]
            last_term = skipped[-1].term if skipped else message.prev_term
            self._check_committed(node, message.prev_index + len(skipped), last_term)
            entries = entries[len(skipped) :]
        elif journal.term_at(message.prev_index) != message.prev_term:
            self._check_committed(node, message.prev_index, message.prev_term)
            matching = max(self._matching_index(), self._known_commit())
            self._reply(node, message, matching + 1, success=False)
            return
        # 3 and 4. Delete conflicting entries, and append the new ones.
        self._append_new(node, entries)
        # 5. Commit up to the last verified entry: later ones may be from another leader.
        commit = min(message.commit_index, verified)
        if commit > self._raft.commit_index:
            self._raft.commit_index = commit
        self._agreed = (message.term, max(verified, self._matching_index()))
        self._context.snapshots.is_log_sufficient = True
        if not self._applier.synced:
            self._update_synced(message, verified)
        self._reply(node, message, verified + 1, success=True)

    def _accept_leader(self, node: Peer, message: AppendEntries | SnapshotOffer) -> bool:
        """Accept the sender as leader; reject the message and return False if it is stale."""
        if message.term < self._raft.term:
            # Our higher term makes it step down.
            self._reply(node, message, self._wal.last_index + 1, success=False)
            return False
        if message.term > self._raft.term:
            self._raft.enter_term(message.term)
        elif self._raft.is_leader:
            raise Fatal(
                f"two leaders in term {self._raft.term}: {self._members.node_id} and {node.id}"
            )
        if self._raft.role != FOLLOWER:
            self._raft.become_follower()
        is_new = self._raft.leader != node
        if is_new:
            self._raft.leader = node
        self.accepted_at = clock.now()
        self._has_leader_reconnected = False
        self._elections.on_leader_heard(self.accepted_at, is_new=is_new)
        if is_new:
            logger.info("became follower", extra={"leader": node.id, "term": self._raft.term})
        return True

    def _append_new(self, node: Peer, entries: list[Entry]) -> None:
        """Append the entries that the log lacks, truncating only where a term differs."""
        journal = self._journal
        known = 0
        for entry in entries:
            if entry.index > self._wal.last_index or journal.term_at(entry.index) != entry.term:
                break
            known += 1
        new = entries[known:]
        if not new:
            return
        first = new[0].index
        if first <= self._wal.last_index:
            self._check_committed(node, first, new[0].term)
            if first <= self._members.bootstrap_index:
                raise Fatal(f"{node.id} tried to overwrite this cluster's bootstrap entry")
            facts = {"leader": node.id, "first": first, "last": self._wal.last_index}
            logger.info("discarding entries that the leader does not have", extra=facts)
            journal.truncate(first)
        journal.extend(new)
        self._update_members(node, first, new)

    def _check_committed(self, node: Peer, index: int, term: int) -> None:
        """Raise CommitConflict if the leader's entry `index` of `term` contradicts a committed one.

        Raft rules that out, unless a voter has lost what it acknowledged but kept its disk id.
        """
        if index > self._known_commit():
            return
        journal = self._journal
        if index < journal.base_index:
            is_conflict = term > journal.term_at(journal.base_index)  # terms never decrease
        else:
            is_conflict = term != journal.term_at(index)
        if is_conflict:
            raise CommitConflict(node.id, index)

    def _known_commit(self) -> int:
        """Return the newest Raft index known to be committed, also from before a restart."""
        return max(self._raft.commit_index, self._members.marks.own.raft_index)

    def _update_members(self, node: Peer, first: int, new: list[Entry]) -> None:
        """Update the members after the log has changed from Raft index `first` on."""
        changed = self._members.truncate(first)
        for entry in new:
            if entry.payload[:1] == MEMBERS:
                self._members.add(entry.index, decode_config(entry.payload[1:]), sender=node.id)
                changed = True
        if changed:
            self._roster.adopt_config()

    def _has_room_for(self, entries: list[Entry]) -> bool:
        size = sum(len(entry.payload) for entry in entries) + self._wal.pending_bytes
        return size <= self._context.disk.entry_room_bytes

    def _matching_index(self) -> int:
        """Return the Raft index up to which this log is known to match the leader's."""
        term, index = self._agreed
        return max(self._raft.commit_index, index if term == self._raft.term else 0)

    def _update_synced(self, message: AppendEntries, verified: int) -> None:
        """Set `synced` once the leader's commit index is applied and is from its own term.

        Such a commit index covers everything that earlier leaders committed.
        """
        commit = message.commit_index
        commit_min = max(self._journal.base_index, self._applier.synced_index_min)
        if commit_min <= commit <= min(verified, self._applier.applied_index):
            self._applier.synced = self._journal.term_at(commit) == message.term

    def _reply(
        self,
        node: Peer,
        message: AppendEntries | SnapshotOffer,
        next_index: int,
        *,
        success: bool,
    ) -> None:
        disk = self._context.disk
        # A stale leader may have restarted and won this term, with new sequence numbers.
        sequence = message.sequence if message.term == self._raft.term else 0
        reply = AppendReply(
            self._raft.term,
            sequence,
            next_index,
            success,
            disk.is_short,
            disk.is_full,
            any(self.subscribers),
            disk.is_critical,
        )
        is_sent = self._gate.post(node.id, reply)
        if is_sent:
            return
        if success and isinstance(message, AppendEntries) and not message.entries:
            # Reads may wait for this heartbeat. They need this node's term, but not its disk.
            self._send_alive(node, sequence)
        elif clock.now() >= self._alive_at:
            self._send_alive(node)

    # ---- other messages from the leader

    def on_commit_notice(self, node: Peer, notice: CommitNotice) -> bool:
        """Advance the commit index if this log has the notice's entry; return whether it did."""
        if notice.term != self._raft.term or node != self._raft.leader:
            return False
        index = notice.commit_index
        is_in_log = self._journal.base_index <= index <= self._journal.last_index
        if index <= self._raft.commit_index or not is_in_log:
            return False
        # The same term at this index proves the whole prefix; else wait for the next heartbeat.
        if self._journal.term_at(index) != notice.commit_term:
            return False
        self._raft.commit_index = index
        return True

    def on_snapshot_offer(self, node: Peer, offer: SnapshotOffer) -> None:
        """Store a snapshot offer for the engine to fetch, unless its index is committed here."""
        if not self._accept_leader(node, offer):
            return
        self._check_committed(node, offer.index, offer.index_term)
        if offer.index <= self._raft.commit_index:
            # Entries that are committed here are in the leader's log too.
            self._reply(node, offer, self._raft.commit_index + 1, success=True)
            return
        self._context.snapshots.receive(node.id, offer)
        self._reply(node, offer, self._wal.last_index + 1, success=False)

    # ---- slow links and disks

    def on_introduced(self, node: Peer) -> None:
        if node == self._raft.leader:
            self._has_leader_reconnected = True

    def on_still_receiving(self, node: Peer) -> None:
        """Treat a partly received message from the leader as a heartbeat."""
        now = clock.now()
        is_from_leader = self._raft.role == FOLLOWER and self._raft.leader == node
        if not is_from_leader or self._has_leader_reconnected:
            return
        is_reply_due = self._elections.on_partial_message(now)
        if is_reply_due:
            self._send_alive(node)

    def _send_alive(self, node: Peer, sequence: int = 0) -> None:
        """Keep the leader from mistaking a slow disk or link for a dead node, and stepping down.

        `sequence` is the number of an accepted heartbeat, which the message then confirms.
        """
        self._alive_at = clock.now() + self._context.timing.append_period_s
        self._gate.post(node.id, Alive(self._raft.term, sequence))
