"""Logs and the messages about them: each says only what is true, and only what is durable."""

from __future__ import annotations

from math import inf

from cute_logger.replication.raft.messages import AppendEntries, AppendReply
from cute_logger.storage.wal.wal import Entry

from .part import Checks
from .records import Packet


class ReplicationChecks(Checks):
    def __init__(self, observer) -> None:
        super().__init__(observer)
        self._sequence = 0
        self._provable: dict[tuple[int, int], int] = {}
        """The last index that a reply may acknowledge, by the term and number of its message."""
        self._previous_indexes: dict[tuple[int, int], int] = {}
        """The `prev_index` of each `AppendEntries` that has arrived, by its term and number."""

    # ---- the leader's log and messages

    def before_leader_append(self, entry: Entry) -> None:
        if entry.term != self.wal.term:
            self.fail("entry of another term", f"appends {entry}")

    def _check_sender_leads(self, packet: Packet) -> None:
        if not self.core.is_leader or packet.message.term != self.wal.term:
            self.fail("message of a leader that is none", f"sends {packet.message}")

    def _check_sequence(self, packet: Packet) -> None:
        if packet.message.sequence <= self._sequence:
            self.fail("sequence number is reused", f"sends {packet.message}")
        self._sequence = packet.message.sequence

    def _check_term_at(self, packet: Packet, index: int, term: int) -> None:
        if index > self.wal.last_index or (index and self.wal.entries[index - 1].term) != term:
            self.fail("false message about the log", f"sends {packet.message}")

    def _check_committed(self, packet: Packet, index: int) -> None:
        if index > min(self.core.commit_index(), self.wal.durable_index):
            self.fail("commit is announced too early", f"sends {packet.message}")

    def on_entries_sent(self, peer: str, packet: Packet) -> None:
        message = packet.message
        self._check_sender_leads(packet)
        self._check_sequence(packet)
        self._check_term_at(packet, message.prev_index, message.prev_term)
        self._check_committed(packet, message.commit_index)
        end = message.prev_index + len(message.entries)
        if message.entries != self.wal.entries[message.prev_index : end]:
            self.fail("false message about the log", f"sends {message}")

    def on_offer_sent(self, peer: str, packet: Packet) -> None:
        self._check_sender_leads(packet)
        self._check_sequence(packet)
        self._check_term_at(packet, packet.message.index, packet.message.index_term)
        self._check_committed(packet, packet.message.index)

    def on_notice_sent(self, peer: str, packet: Packet) -> None:
        self._check_sender_leads(packet)
        self._check_term_at(packet, packet.message.commit_index, packet.message.commit_term)
        self._check_committed(packet, packet.message.commit_index)

    # ---- the follower's log and replies

    def _leaders_message(self, action: str) -> AppendEntries:
        """Return the message for which a follower changes its log."""
        incoming = self.observer.incoming
        message = incoming and incoming.message
        if not isinstance(message, AppendEntries) or message.term != self.wal.term:
            self.fail("log changes without its leader", f"{action} on {message}")
        return message

    def before_follower_append(self, entry: Entry) -> None:
        message = self._leaders_message(f"appends {entry}")
        leaders_log = self.history.tenures[message.term].log
        if entry not in message.entries or not self.wal.shares(leaders_log, entry.index - 1):
            self.fail("append to a log that differs", f"appends {entry}")

    def before_truncation(self, index: int) -> None:
        message = self._leaders_message(f"truncates from {index}")
        if index <= self.core.commit_index():
            self.fail("committed entry is truncated", f"truncates from {index}")
        own_term = self.wal.entries[index - 1].term
        if not any(entry.index == index and entry.term != own_term for entry in message.entries):
            self.fail("truncation without a conflict", f"truncates from {index} on {message}")

    def check_loaded_entries(self) -> None:
        """Check that the entries which were loaded from the disk are still those of the log."""
        for start, entries in self.core.journal._loaded.items():
            if entries != self.wal.entries[start - 1 : start - 1 + len(entries)]:
                self.fail("loaded entries are stale", f"keeps {entries}")

    def before_persist(self, entry: Entry) -> None:
        """Check log matching: an index and a term identify an entry, and all before it."""
        content = entry.payload, self.disk.last_term
        if self.history.durable.setdefault((entry.index, entry.term), content) != content:
            self.fail("logs do not match", f"stores another {entry}")

    def before_entries(self, packet: Packet) -> None:
        message = packet.message
        self._provable[message.term, message.sequence] = message.prev_index + len(message.entries)
        self._previous_indexes[message.term, message.sequence] = message.prev_index

    def before_offer(self, packet: Packet) -> None:
        """An offer verifies no entry, but those that are committed here are the leader's too."""
        self._provable[packet.message.term, packet.message.sequence] = self.core.commit_index()

    def _check_next_index(self, reply: AppendReply) -> None:
        key = reply.term, reply.sequence
        if reply.success and reply.next_index - 1 > self._provable[key]:
            self.fail("acknowledged entry is not verified", f"sends {reply}")
        if not reply.success and reply.next_index > self._previous_indexes.get(key, inf):
            self.fail("rejection does not lead back", f"sends {reply}")

    def on_reply_sent(self, peer: str, packet: Packet) -> None:
        reply = packet.message
        self._check_next_index(reply)
        # A later leader may have replaced the entries, while the reply waited for the same fsync.
        if not reply.success or self.disk.term > reply.term:
            return
        tenure = self.history.tenures.get(reply.term)
        if tenure is None or tenure.process.id != peer:
            self.fail("acknowledgement to a stale leader", f"sends {reply} to {peer}")
        if not self.disk.shares(tenure.log, reply.next_index - 1):
            self.fail("acknowledged entry is not durable", f"sends {reply}")

    # ---- replies, at the leader

    def before_response(self, packet: Packet) -> None:
        """Record an `AppendReply` or an `Alive`. Only those of the leader's term count."""
        tenure, message, disk_id = self.observer.tenure, packet.message, packet.disk_id
        if tenure is None or message.term != tenure.term:
            return
        tenure.heard_at[disk_id] = self.process.node.now
        if isinstance(message, AppendReply):
            tenure.replied[disk_id] = max(tenure.replied.get(disk_id, 0), message.sequence)
            if message.success:
                tenure.acked[disk_id] = max(tenure.acked.get(disk_id, 0), message.next_index - 1)

    def after_response(self, packet: Packet) -> None:
        if self.observer.tenure is not None:
            self.check_match_index(packet.sender, packet.disk_id)
            self._check_only_voters_count()

    def _check_only_voters_count(self) -> None:
        """Check the input of the commit rule: another disk would do harm only in a rare window."""
        for peer, index in self.core._raft.match_index.items():
            hello = self.observer.hellos.get(peer.id)
            is_voter = (
                hello is not None and self.wal.membership.voters.get(peer.id) == hello.disk_id
            )
            # A removed member keeps its index, but pysyncobj no longer counts it.
            if index and not is_voter and self.wal.membership.config.get(peer.id) is not None:
                self.fail("disk counts that is no voter", f"counts {index} for {peer.id}")

    def check_match_index(self, peer: str, disk_id: str) -> None:
        believed = self.core.match_index(peer) or 0
        acked = self.observer.tenure.acked.get(disk_id, 0)
        if believed > acked:
            self.fail("match index is unfounded", f"counts {believed}; {disk_id} has sent {acked}")
