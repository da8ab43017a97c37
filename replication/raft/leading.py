"""The leader's part: send the log to followers, count their replies. Invariants: `core.py`."""

from __future__ import annotations

import logging

from ...common.health import leadership
from ...storage.wal.wal import Entry
from ..config import Limits, Timing
from ..runtime import clock
from .following import FollowerRole, Machine
from .gate import Gate
from .journal import RaftJournal
from .members import Members
from .messages import (
    Alive,
    AppendEntries,
    AppendReply,
    CommitNotice,
    SnapshotOffer,
    pack_entries,
)
from .progress import CatchUpRate, CatchUpRound, Progress, SnapshotMark
from .read_index import ReadGate
from .upstream import Peer

logger = logging.getLogger(__name__)

BATCH_BYTES = 1 << 20
"""The most bytes of entries in one AppendEntries; a larger entry is sent alone."""
WINDOW_BYTES = 8 << 20
"""Maximum unacknowledged bytes in flight to one follower."""
GATHER_S = 0.02
"""Time for which entries accumulate for a learner that has not acknowledged earlier ones."""


class LeaderRole(FollowerRole):
    """The leader role of a Raft node: replicates its log to the followers.

    Owns each follower's `Progress`. A follower's match index never exceeds the leader's durable
    index, and no more entries are sent once `WINDOW_BYTES` are unacknowledged.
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
        self.snapshot: SnapshotMark | None = None
        """The snapshot offered to followers that lag past the log; set by `SnapshotExchange`."""
        self.needs_snapshot = False
        """True if a follower needs entries from before the log's start."""
        self.catchup_bytes_per_s = Limits().log_catchup_bytes_per_s
        """Rate at which a follower that is not needed for commits may catch up."""
        self._progress: dict[Peer, Progress] = {}
        self._resume_at = float("inf")
        """The earliest time at which throttled or batched entries are due to be sent."""
        self._kick = False
        """True if the next tick has something to send."""
        self._packed: tuple[int, int, int, list[Entry]] | None = None
        self._reads = ReadGate()
        super().__init__(members, timing=timing, journal=journal, gate=gate, machine=machine)

    def match_index(self, peer: str) -> int | None:
        progress = self._progress.get(self._node(peer))
        return progress.acked if progress is not None and self.is_leader else None

    @property
    def sent(self) -> int:
        """Sequence number of the newest message that expects a reply."""
        return self._sequence

    def all_replied(self, sequence: int) -> bool:
        """Return whether every other member has replied to a message newer than `sequence`."""
        return all(progress.sequence > sequence for progress in self._progress.values())

    def all_caught_up(self) -> bool:
        """Return whether this node leads, and every other member has all committed entries."""
        progress = self._progress.values()
        return self.is_leader and all(each.acked >= self._raft.commit_index for each in progress)

    @property
    def has_followers(self) -> bool:
        """True on a leader that has other members."""
        return bool(self._progress)

    def _on_append_reply(self, node: Peer, reply: AppendReply) -> bool:
        if reply.term > self._raft.term:
            self._raft.step_down(reply.term)
            return True
        progress = self._progress.get(node)
        if not self.is_leader or progress is None or reply.term != self._raft.term:
            return False
        now = self._raft.responded_at[node] = clock.now()
        progress.sequence = max(progress.sequence, reply.sequence)
        was_full, progress.is_full = progress.is_full, reply.is_full
        progress.is_short, progress.has_subscribers = reply.is_short, reply.has_subscribers
        if reply.success:
            has = reply.next_index - 1
            if has > progress.acked or has == self._wal.last_index:
                progress.kept_up_at = now
            progress.acked = max(progress.acked, has)
            # A follower with a full disk may drop entries: send them again.
            again = was_full or progress.is_full
            self._next[node] = max(0 if again else self._next[node], progress.acked + 1)
            self._count_reply(node, progress)
            if progress.acked >= progress.round.end_index and node in self._learners:
                progress.round = CatchUpRound(
                    self._wal.last_index, now, now - progress.round.began_at
                )
            self._kick = self._kick or self._next[node] <= self._wal.last_index
        elif reply.sequence > progress.rewound_at:
            self._rewind(node, progress, reply)
        return bool(self._reads.waiting) or self.has_work()

    def _on_alive(self, node: Peer, message: Alive) -> bool:
        if self.is_leader and node in self._progress and message.term == self._raft.term:
            self._raft.responded_at[node] = clock.now()
        return False

    def _may_commit(self) -> bool:
        """Return whether a follower, or a sole voter's own disk, is ahead of the commit index."""
        if not self._raft.other_voters:
            return self._raft.commit_index < self._wal.durable_index
        return self._raft.commit_index < max(self._raft.match_index.values(), default=0)

    def majority_has_room(self) -> bool:
        """Return whether a majority could store an append without touching its disk reserve."""
        connected = [self._progress[node] for node in self._raft.other_voters & self._connected]
        absent = [self._progress[node] for node in self._raft.other_voters - self._connected]
        return leadership.majority_has_room(connected, absent, is_leader_short=self.disk_is_short)

    def last_disk(self, peer: str) -> leadership.Disk | None:
        """Return the disk that this leader counts `peer` with; None on a follower."""
        return self._progress.get(self._node(peer))

    def _rewind(self, node: Peer, progress: Progress, reply: AppendReply) -> None:
        """Resend from where the follower's log ends or differs, once for all messages in flight.

        Goes below its acknowledged entries only if it has lost them.
        """
        progress.rewound_at = self._sequence
        has = reply.next_index - 1
        if has < progress.acked and reply.sequence == progress.sequence:
            # The end of its log was corrupted, and its recovery took that for a torn write.
            logger.error(
                "a follower lost acknowledged entries",
                extra={"peer": node.id, "acked": progress.acked, "has": has},
            )
            progress.acked = has
            self._count_reply(node, progress)
        self._kick = True
        self._next[node] = max(progress.acked + 1, min(reply.next_index, self._next[node]))

    def on_durable(self) -> None:
        """Recompute the match indexes, which are capped by the durable index, after an fsync."""
        for node, progress in self._progress.items():
            self._count_reply(node, progress)

    def _count_reply(self, node: Peer, progress: Progress) -> None:
        counts = node in self._counted
        # The cap keeps an entry from committing before it is durable on the leader too.
        self._raft.match_index[node] = min(progress.acked, self._wal.durable_index) if counts else 0

    def on_entries_loaded(self) -> None:
        """Make the next tick send the entries that were just loaded from disk."""
        self._kick = True

    def _send_heartbeats(self) -> None:
        """Send every follower a heartbeat, with entries if any."""
        for node in self._progress:
            self._replicate(node, heartbeat=True)

    def _replicate(self, node: Peer, *, heartbeat: bool) -> None:
        """Send as much as the follower's window allows; with `heartbeat`, at least one message."""
        progress, journal = self._progress[node], self.journal
        while node in self._connected and (heartbeat or self._next[node] <= self._wal.last_index):
            start = self._next[node]
            if start <= journal.base_index:
                self._offer_snapshot(node, heartbeat=heartbeat)
                return
            entries = self._sendable_entries(node, start, progress)
            if not entries and not heartbeat:
                return
            self._sequence += 1
            commit = min(self._raft.commit_index, self._wal.durable_index)
            prev_term = journal.term_at(start - 1)
            packed = self._pack_entries(start, entries)
            message = AppendEntries(
                self._raft.term, self._sequence, commit, start - 1, prev_term, packed
            )
            self._next[node] = start + len(entries)
            progress.notified_commit = commit
            self.gate.post(node.id, message)
            heartbeat = False

    def _offer_snapshot(self, node: Peer, *, heartbeat: bool) -> None:
        """Offer the snapshot with each heartbeat; the follower fetches it by itself."""
        self.needs_snapshot = True
        if heartbeat and self.snapshot is not None:
            self._sequence += 1
            mark = self.snapshot
            offer = SnapshotOffer(self._raft.term, self._sequence, mark.index, mark.term, mark.size)
            self.gate.post(node.id, offer)

    def _sendable_entries(self, node: Peer, start: int, progress: Progress) -> list[Entry]:
        journal = self.journal
        if start > self._wal.last_index or (
            progress.is_full and not self._sends_to_full_disk(progress)
        ):
            return []
        is_in_flight = start > progress.acked + 1
        if is_in_flight and journal.bytes_between(progress.acked, start - 1) >= WINDOW_BYTES:
            return []
        now, is_paced = clock.now(), start <= self._raft.commit_index and not self._is_needed(node)
        due = self._next_send_time(progress.pace, now) if is_paced else now
        if is_in_flight and node in self._learners:
            # A nearby learner replies at once. A remote one gets fewer, larger messages: cheaper.
            is_small = journal.bytes_between(start - 1, journal.last_index) < BATCH_BYTES
            due = max(due, progress.sent_at + GATHER_S) if is_small else due
        if due > now:
            self._resume_at = min(self._resume_at, due)
            return []
        entries = journal.read(start, BATCH_BYTES) or []
        if entries:
            progress.sent_at = now
            if is_paced:
                progress.pace.credit_bytes -= journal.bytes_between(start - 1, entries[-1].index)
        return entries

    def _sends_to_full_disk(self, progress: Progress) -> bool:
        """Return whether a follower with a full disk gets entries now.

        Entries are sent only while no majority has disk space, so that trims and deletions can
        commit, and at most once per heartbeat period, because the follower may drop them.
        """
        is_due = clock.now() >= progress.sent_at + self.timing.append_period_s
        return is_due and not self.majority_has_room()

    def _is_needed(self, node: Peer) -> bool:
        """Return whether commits depend on `node` because too few other voters keep up.

        A voter whose disk is full or hangs does not keep up, although it still replies and may
        have all committed entries.
        """
        if node not in self._counted:
            return False
        horizon = clock.now() - self.timing.election_timeout_s_min
        others = (self._progress[other] for other in self._counted & self._connected - {node})
        able = sum(
            each.kept_up_at > horizon and each.acked >= self._raft.commit_index and not each.is_full
            for each in others
        )
        return not self._is_quorum(1 + able)

    def _next_send_time(self, pace: CatchUpRate, now: float) -> float:
        """Refill a follower's catch-up token bucket; return when it may next be sent entries."""
        last_index, rate = self._wal.last_index, self.catchup_bytes_per_s
        earned = rate * (now - pace.at) + self.journal.bytes_between(pace.last_index, last_index)
        pace.credit_bytes = min(pace.credit_bytes + earned, WINDOW_BYTES)
        pace.at, pace.last_index = now, last_index
        return now if pace.credit_bytes >= 0 else now + (1 - pace.credit_bytes) / rate

    def _pack_entries(self, start: int, entries: list[Entry]) -> list[Entry]:
        """Encode `entries` once for all followers that get the same ones."""
        if not entries:
            return entries
        key = (self._raft.term, start, entries[-1].index)
        if self._packed is not None and self._packed[:3] == key:
            return self._packed[3]
        packed = pack_entries(entries)
        # A lagging follower's entries must not evict those that the others are about to get.
        if self._packed is None or self._packed[:3] < key:
            self._packed = (*key, packed)
        return packed

    def _notify_commit(self, node: Peer, progress: Progress) -> None:
        commit = min(self._raft.commit_index, self._wal.durable_index)
        # A follower that was not sent that entry yet would only drop the notice.
        if progress.notified_commit < commit < self._next[node] and node in self._connected:
            progress.notified_commit = commit
            self.gate.post(
                node.id, CommitNotice(self._raft.term, commit, self.journal.term_at(commit))
            )

    def _count_replied(self, sequence: int) -> int:
        """Count the nodes, this one included, that replied to a message after `sequence`."""
        return 1 + sum(self._progress[node].sequence > sequence for node in self._counted)

    _HANDLERS = FollowerRole._HANDLERS | {AppendReply: _on_append_reply, Alive: _on_alive}
