"""The follower's part: append the leader's entries, acknowledge, apply. Invariants: `core.py`."""

from __future__ import annotations

import logging
from collections.abc import Sized
from typing import Any, Protocol

from ...storage.wal.wal import Entry
from ..config import Timing
from ..runtime import clock
from .elections import Elections
from .fatal import Fatal
from .gate import Gate
from .journal import RaftJournal
from .members import Config, Members, decode_config
from .messages import Alive, AppendEntries, AppendReply, CommitNotice, SnapshotOffer
from .upstream import COMMAND, FOLLOWER, MEMBERS, Peer

logger = logging.getLogger(__name__)

APPLY_BYTES = 4 << 20
"""Maximum bytes of entries applied in one iteration of the event loop."""


class Machine(Protocol):
    """The state machine. `apply` is total and deterministic; if it raises, the node stops."""

    @property
    def applied_index(self) -> int: ...
    def ready(self) -> bool:
        """Return False while too many applied bytes wait for the disk."""

    def apply(self, index: int, term: int, command: memoryview | None) -> Any:
        """Apply a committed entry and return its result.

        `command` is None for no-op and membership entries.
        """

    def apply_membership(self, index: int, config: Config) -> None:
        """Apply the membership `config`; `apply` is called next for its entry at `index`."""


class FollowerRole(Elections):
    """The follower role of a Raft node; a leader applies entries through it too.

    Owns the applied index and a follower's commit index. It never truncates a committed entry,
    commits only entries verified against the leader's log, and applies only durable ones.
    """

    def __init__(
        self,
        members: Members,
        *,
        timing: Timing,
        journal: RaftJournal,
        gate: Gate,
        machine: Machine,
    ) -> None:
        self.machine = machine
        self.backlog = False
        """True if committed entries remain to be applied in the next event loop iteration."""
        self.synced = False
        """True once everything that was committed before this node started is applied."""
        self.disk_is_short = False
        """True if free disk space is below the reserve.

        The leader accepts appends only while a majority has space.
        """
        self.disk_is_full = False
        """True if free disk space is far below the reserve.

        The leader then sends this node entries only if no majority has space.
        """
        self.entry_room_bytes = 0.0
        """The bytes of entries that this node still accepts while `disk_is_full`."""
        self.subscribers: tuple[Sized, ...] = ()
        """The tables of the readers that wait for new records on this node; set by `Reads`."""
        self.applied_bytes = 0
        """Size of the entries that were applied since the start."""
        self._agreed = (0, 0)
        """(term, Raft index) up to which this log is known to match the leader's of that term."""
        self._patience_s = 0.0
        """Time for which the leader may be silent before this node starts an election."""
        self._led_at = clock.now()
        """When this node last heard from a leader or, as leader, from a majority.

        Until then, the time at which the node started.
        """
        self._alive_at = float("-inf")
        """The earliest time at which the next `Alive` keepalive may be sent."""
        self._has_leader_reconnected = False
        """True until the leader proves, on its new connection, that it has not resigned."""
        self.offered: tuple[str, SnapshotOffer] | None = None
        """The leader's id and its snapshot offer, until the engine takes them."""
        super().__init__(
            members, timing=timing, journal=journal, gate=gate, applied_index=machine.applied_index
        )

    def commit_index(self) -> int:
        return self._raft.commit_index

    def applied_index(self) -> int:
        return self._applied

    def silence_s(self) -> float:
        """Return the seconds since a leader was last heard, or since the start; 0 on the leader."""
        return 0.0 if self.is_leader else clock.now() - self._led_at

    # ---- messages from the leader

    def _on_append(self, node: Peer, message: AppendEntries) -> None:
        if not self._accept_leader(node, message):
            return
        journal, entries = self.journal, message.entries
        if self.disk_is_full and not self._has_room_for(entries):
            entries = []
        verified = message.prev_index + len(entries)
        if message.prev_index > journal.last_index:
            self._reply(node, message, journal.last_index + 1, success=False)
            return
        if message.prev_index < journal.base_index:
            # Entries up to the base index are committed, so they are known to match.
            entries = entries[journal.base_index - message.prev_index :]
        elif journal.term_at(message.prev_index) != message.prev_term:
            self._reply(node, message, self._matching_index() + 1, success=False)
            return
        self._append_new(node, entries)
        # Entries after `verified` may be left over from another leader: never commit them.
        self._raft.commit_index = max(self._raft.commit_index, min(message.commit_index, verified))
        self._agreed = (message.term, max(verified, self._matching_index()))
        self._update_synced(message, verified)
        self._reply(node, message, verified + 1, success=True)

    def _has_room_for(self, entries: list[Entry]) -> bool:
        size = sum(len(entry.payload) for entry in entries) + self._wal.pending_bytes
        return size <= self.entry_room_bytes

    def _on_commit_notice(self, node: Peer, notice: CommitNotice) -> bool:
        """Advance the commit index if this log has the notice's entry; return whether it did."""
        if notice.term != self._raft.term or node != self._raft.leader:
            return False
        index, journal = notice.commit_index, self.journal
        is_here = journal.base_index <= index <= journal.last_index
        # The same term at this index proves the whole prefix; else wait for the next heartbeat.
        if (
            index <= self._raft.commit_index
            or not is_here
            or journal.term_at(index) != notice.commit_term
        ):
            return False
        self._raft.commit_index = index
        return True

    def _matching_index(self) -> int:
        """Return the Raft index up to which this log is known to match the leader's."""
        term, index = self._agreed
        return max(self._raft.commit_index, index if term == self._raft.term else 0)

    def _accept_leader(self, node: Peer, message: AppendEntries | SnapshotOffer) -> bool:
        """Accept the sender as leader; reject the message and return False if it is stale."""
        if message.term < self._raft.term:
            # Our higher term makes it step down.
            self._reply(node, message, self._wal.last_index + 1, success=False)
            return False
        if message.term > self._raft.term:
            self._raft.enter_term(message.term)
            self._raft.is_transfer_target = False
        elif self.is_leader:
            raise Fatal(f"two leaders in term {self._raft.term}: {self.node_id} and {node.id}")
        if self._raft.role != FOLLOWER:
            self._raft.become_follower()
        self._heard = self._led_at = clock.now()
        self._pre_vote, self._has_leader_reconnected = None, False
        if self._raft.leader != node:
            self._raft.leader = node
            self.bootstrap.on_leader_heard()
            self._end_election()
            self._patience_s = self._raft.election_timeout_s()
            logger.info("became follower", extra={"leader": node.id, "term": self._raft.term})
        if not self._raft.is_transfer_target:
            self._raft.election_deadline = self._heard + self._patience_s
        return True

    def _append_new(self, node: Peer, entries: list[Entry]) -> None:
        """Append the entries that the log lacks, truncating only where a term differs."""
        journal = self.journal
        known = 0
        for entry in entries:
            if entry.index > journal.last_index or journal.term_at(entry.index) != entry.term:
                break
            known += 1
        new = entries[known:]
        if not new:
            return
        first = new[0].index
        if first <= journal.last_index:
            if first <= self._raft.commit_index:
                raise Fatal(f"{node.id} tried to overwrite committed entry {first}")
            if first <= self.members.bootstrap_index:
                raise Fatal(f"{node.id} tried to overwrite this cluster's bootstrap entry")
            journal.truncate(first)
        journal.extend(new)
        self._update_members(first, new)

    def _update_members(self, first: int, new: list[Entry]) -> None:
        """Update the members after the log has changed from Raft index `first` on."""
        changed = self.members.truncate(first)
        for entry in new:
            if entry.payload[:1] == MEMBERS:
                self.members.add(entry.index, decode_config(entry.payload[1:]))
                changed = True
        if changed:
            self._adopt_config()

    def _update_synced(self, message: AppendEntries, verified: int) -> None:
        """Set `synced` once the leader's commit index is applied and is from its own term.

        Such a commit index covers everything that earlier leaders committed.
        """
        commit = message.commit_index
        if self.synced or commit > min(verified, self._applied) or commit < self.journal.base_index:
            return
        self.synced = self.journal.term_at(commit) == message.term

    def _reply(
        self,
        node: Peer,
        message: AppendEntries | SnapshotOffer,
        next_index: int,
        *,
        success: bool,
    ) -> None:
        flags = (self.disk_is_short, self.disk_is_full, any(self.subscribers))
        reply = AppendReply(self._raft.term, message.sequence, next_index, success, *flags)
        if not self.gate.post(node.id, reply) and clock.now() >= self._alive_at:
            self._send_alive(node)

    def on_introduced(self, peer: str, disk_id: str) -> None:
        super().on_introduced(peer, disk_id)
        self._has_leader_reconnected |= peer == self.leader_id()

    def on_still_receiving(self, peer: str) -> bool:
        """Treat a partly received message from the leader as a heartbeat.

        Always returns False, meaning that no tick is needed.
        """
        node, now = self._node(peer), clock.now()
        if (
            self._raft.role == FOLLOWER
            and self._raft.leader == node
            and not self._has_leader_reconnected
        ):
            self._raft.election_deadline = max(
                self._raft.election_deadline, now + self.timing.election_timeout_s_min
            )
            if now >= self._heard + self.timing.append_period_s:
                self._heard = now
                self._send_alive(node)
        return False

    def _send_alive(self, node: Peer) -> None:
        """Keep the leader from mistaking a slow disk or link for a dead node, and stepping down."""
        self._alive_at = clock.now() + self.timing.append_period_s
        self.gate.post(node.id, Alive(self._raft.term))

    def _on_snapshot_offer(self, node: Peer, offer: SnapshotOffer) -> None:
        """Store a snapshot offer for the engine to fetch, unless its index is committed here."""
        if not self._accept_leader(node, offer):
            return
        if offer.index <= self._raft.commit_index:
            # Entries that are committed here are in the leader's log too.
            self._reply(node, offer, self._raft.commit_index + 1, success=True)
            return
        self.offered = (node.id, offer)
        self._reply(node, offer, self._wal.last_index + 1, success=False)

    # ---- applying

    def has_work(self) -> bool:
        """Return whether a committed, durable entry waits to be applied."""
        return self._applied < min(self._raft.commit_index, self._wal.durable_index)

    def _apply_committed(self) -> None:
        limit = min(self._raft.commit_index, self._wal.durable_index)
        budget = APPLY_BYTES
        while self._applied < limit and budget > 0 and self.machine.ready():
            entries = self.journal.read(self._applied + 1, budget, limit + 1)
            if entries is None:
                break
            for entry in entries:
                self._apply(entry)
                budget -= len(entry.payload)
        self.backlog = self._applied < limit and budget <= 0

    def _apply(self, entry: Entry) -> None:
        payload = entry.payload
        command = memoryview(payload)[1:] if payload[:1] == COMMAND else None
        if payload[:1] == MEMBERS:
            self.machine.apply_membership(entry.index, decode_config(payload[1:]))
            self.members.mark_applied(entry.index)
        result = self.machine.apply(entry.index, entry.term, command)
        self._applied = entry.index
        self.applied_bytes += len(payload)
        self._on_applied(entry.index, result)

    def _on_applied(self, index: int, result: Any) -> None:
        """Pass the result of an entry to its proposal, if one waits."""
        raise NotImplementedError

    _HANDLERS = Elections._HANDLERS | {
        AppendEntries: _on_append,
        CommitNotice: _on_commit_notice,
        SnapshotOffer: _on_snapshot_offer,
    }
