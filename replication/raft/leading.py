"""The leader's part: send the log to followers, count their replies. Invariants: `core.py`."""

from __future__ import annotations

import logging
from typing import Any, Protocol

from ...storage.wal.wal import Entry
from ..runtime import clock
from .applying import Applier
from .context import RaftContext
from .members import Config, encode_config, next_automatic_change
from .messages import Alive, AppendEntries, AppendReply, CommitNotice, SnapshotOffer, pack_entries
from .progress import CatchUpRate, CatchUpRound, Progress, Tracker
from .read_index import OnReadIndex, ReadGate
from .transfer import LeadershipTransfer
from .upstream import COMMAND, MEMBERS, Peer

logger = logging.getLogger(__name__)

BATCH_BYTES = 1 << 20
"""The most bytes of entries in one AppendEntries; a larger entry is sent alone."""
WINDOW_BYTES = 8 << 20
"""Maximum unacknowledged bytes in flight to one follower."""
GATHER_S = 0.02
"""Time for which entries accumulate for a learner that has not acknowledged earlier ones."""
COMMIT_NOTICE_S = 0.001
"""Delay of a `CommitNotice`: an AppendEntries sent meanwhile carries the commit index anyway.

A follower with waiting subscribers gets its notice at once.
"""


class Proposal(Protocol):
    """The waiter for a proposed entry. Exactly one of its methods is called, once."""

    def on_applied(self, result: Any) -> None: ...
    def on_unknown_outcome(self) -> None:
        """Report that leadership was lost: the entry may still be committed."""


class Leadership:
    """One term as the leader: followers' progress, waiting proposals and reads, and a transfer.

    It is created when an election is won, and dropped after `end`. Each proposal is resolved
    exactly once: with its result after apply, or as unknown by `end`.
    """

    def __init__(self, context: RaftContext, applier: Applier) -> None:
        self._context = context
        self._raft = context.raft
        self._wal = context.journal.wal
        self._members = context.members
        self._roster = context.roster
        self._applier = applier
        self.tracker = Tracker(context)
        self.transfer = LeadershipTransfer(context, self.tracker)
        self._noop_index = self._wal.last_index + 1
        """Raft index of the term's first entry, which pysyncobj appends next."""
        self.replicator = Replicator(context, self.tracker, self.transfer, self._noop_index)
        self.proposals: dict[int, Proposal] = {}
        """Proposals that are not applied yet, by Raft index."""
        self.reads = ReadGate()
        self._has_automatic_change = False
        """True if a membership change is pending: a promotion or a new disk id."""
        self._raft.match_index.clear()  # pysyncobj resets only those of the current voters
        self._on_roster_changed()

    def on_noop_appended(self) -> None:
        """Start replicating. A new cluster's first leader appends the first config."""
        if not self._members.is_known:
            self.append_config(self._members.bootstrap_config(self._roster.disk_ids))
        self.replicator.has_unsent = True
        logger.info("became leader", extra={"term": self._raft.term, "index": self._noop_index})

    def end(self) -> None:
        """Fail the waiting reads, and report each proposal's outcome as unknown."""
        if self.transfer.is_sent:
            logger.info("transferred leadership", extra={"term": self._raft.term})
        else:
            logger.warning("lost leadership", extra={"term": self._raft.term})
        self.reads.fail()
        for proposal in self.proposals.values():
            proposal.on_unknown_outcome()

    # ---- proposals and reads

    def propose(self, command: bytes, proposal: Proposal) -> int:
        """Append `command` as the next entry, and return its Raft index."""
        assert self.transfer.target is None, f"transferring leadership to {self.transfer.target}"
        index = self._wal.last_index + 1
        self._wal.append(index, self._raft.term, COMMAND + command)
        self.proposals[index] = proposal
        self.replicator.has_unsent = True
        return index

    def on_applied(self, index: int, result: Any) -> None:
        """Pass the result of an entry to its proposal, if one waits."""
        proposal = self.proposals.pop(index, None)
        if proposal is not None:
            proposal.on_applied(result)

    def read_index(self, callback: OnReadIndex) -> None:
        """Call `callback` with the index for a read, once a majority has confirmed this leader."""
        # Until this term's no-op is committed, the commit index may lag behind the previous
        # leader's (Raft, section 8).
        index = max(self._raft.commit_index, self._noop_index)
        self.reads.add(index, self._context.sequence, callback)
        self.replicator.has_unsent = True

    def is_confirmed_by(self, node: Peer, term: int) -> bool:
        """Return whether a read needs no heartbeats, if `node` was in `term` after it began.

        If so, the commit index covers all writes that were acknowledged before the read began.
        `DESIGN.md` has the argument.
        """
        return (
            term == self._raft.term
            and node in self._roster.counted
            and self._roster.is_quorum(2)
            and self.may_change_members()  # then every later leader has the same members
        )

    # ---- the tick

    def has_work(self) -> bool:
        """Return whether there is something to send, transfer, commit or change."""
        return (
            self.replicator.has_unsent
            or self.transfer.target is not None
            or self.replicator.may_commit()
            or self._has_automatic_change
        )

    def tick(self, *, has_committed: bool) -> None:
        """Send what is due, and advance reads, membership changes and the transfer."""
        if self._applier.applied_index >= self._noop_index:
            self._applier.synced = True
        reads = self.reads
        needs_heartbeat = bool(reads.waiting) and reads.start_round(self._context.sequence)
        self.replicator.send_due(heartbeat=needs_heartbeat, has_committed=has_committed)
        if reads.waiting:
            reads.check(self.tracker.count_replied, self._roster.is_quorum)
        if self._has_automatic_change:
            self._append_automatic_change()
        if self.transfer.target is not None and not self._is_applying_proposals():
            self.transfer.advance()

    def _is_applying_proposals(self) -> bool:
        """Return whether the next iteration may yield results, which stepping down would lose."""
        return self._applier.backlog and bool(self.proposals)

    # ---- members

    def may_change_members(self) -> bool:
        """Return whether this leader has applied its no-op and the last change of members.

        Without the no-op, an uncommitted change of an earlier leader could still win against ours.
        """
        if self.transfer.target is not None:
            return False
        return self._applier.applied_index >= max(self._members.index, self._noop_index)

    def append_config(self, config: Config) -> None:
        """Append `config`, which takes effect at once. The caller has checked that it is safe."""
        index = self._wal.last_index + 1
        self._wal.append(index, self._raft.term, MEMBERS + encode_config(config))
        self._members.add(index, config)
        self._roster.adopt_config()
        self._on_roster_changed()
        self.replicator.has_unsent = True
        roles = {member.id: member.role for member in config.members}
        logger.info("changing membership", extra={"index": index, "members": roles})

    def _append_automatic_change(self) -> None:
        """Append the next automatic membership change, if any: a new disk id or a promotion."""
        if self.may_change_members():
            change = next_automatic_change(
                self._members.newest, self._roster.disk_ids, self.tracker.may_be_promoted
            )
            if change is not None:
                self.append_config(change)

    def on_new_disk(self, node: Peer) -> None:
        """Forget what `node` has acknowledged: that was on its previous disk."""
        if node in self.tracker.progress:
            del self.tracker.progress[node]
            self._on_roster_changed()

    def _on_roster_changed(self) -> None:
        self.tracker.match_roster()
        self.replicator.update_match_indexes()
        change = next_automatic_change(self._members.newest, self._roster.disk_ids, lambda _: True)
        self._has_automatic_change = change is not None
        if self.transfer.target not in self._roster.voters:
            self.transfer.cancel()


class Replicator:
    """Sends AppendEntries for one `Leadership`, and turns the replies into match indexes.

    A match index never exceeds the leader's durable index, and a follower gets no more entries once
    `WINDOW_BYTES` are unacknowledged.
    """

    def __init__(
        self, context: RaftContext, tracker: Tracker, transfer: LeadershipTransfer, noop_index: int
    ) -> None:
        self._context = context
        self._raft = context.raft
        self._journal = context.journal
        self._wal = context.journal.wal
        self._gate = context.gate
        self._members = context.members
        self._roster = context.roster
        self._tracker = tracker
        self._transfer = transfer
        self._noop_index = noop_index
        self.has_unsent = False
        """True if the next tick has something to send."""
        self.resume_at = float("inf")
        """The earliest time at which throttled or batched entries are due to be sent."""
        self.notice_at: float | None = None
        """The time at which a `CommitNotice` is due, if one is pending."""
        self._withholds_entries = False
        """True if a learner waits for the commit of the no-op, or of the newest config."""
        self._packed: list[Entry] = []
        self._packed_span = (0, 0)
        """The first and last Raft index of the encoded entries in `_packed`."""

    # ---- replies

    def on_append_reply(self, node: Peer, reply: AppendReply) -> bool:
        """Update a follower's progress; return False for a stale reply, or that of a stranger."""
        progress = self._tracker.progress.get(node)
        if progress is None or reply.term != self._raft.term:
            return False
        if reply.sequence > self._context.sequence:
            return False  # it cannot be the reply to a message of this process
        now = clock.now()
        self._raft.responded_at[node] = now
        progress.sequence = max(progress.sequence, reply.sequence)
        if reply.success:
            self._advance(node, progress, reply, now)
        elif reply.sequence > progress.rewound_at:
            self._rewind(node, progress, reply)
        progress.is_critical = reply.is_critical
        progress.is_full = reply.is_full
        progress.is_short = reply.is_short
        progress.has_subscribers = reply.has_subscribers
        return True

    def _advance(self, node: Peer, progress: Progress, reply: AppendReply, now: float) -> None:
        """Move the follower's next index and match index past the entries that it acknowledged."""
        last_index = self._wal.last_index
        acked = reply.next_index - 1
        if acked > progress.acked or acked == last_index:
            progress.kept_up_at = now
        progress.acked = max(progress.acked, acked)
        may_have_dropped_entries = progress.is_full or reply.is_full  # before this reply, or now
        if may_have_dropped_entries or progress.next_index <= progress.acked:
            progress.next_index = progress.acked + 1
        self._update_match_index(node, progress)
        if progress.acked >= progress.round.end_index and node in self._roster.learners:
            progress.round = CatchUpRound(last_index, now, now - progress.round.began_at)
        if progress.next_index <= last_index:
            self.has_unsent = True

    def _rewind(self, node: Peer, progress: Progress, reply: AppendReply) -> None:
        """Resend from where the follower's log ends or differs, once for all messages in flight.

        Goes below its acknowledged entries only if it has lost them.
        """
        progress.rewound_at = self._context.sequence
        reported = reply.next_index - 1
        if reported < progress.acked and reply.sequence == progress.sequence:
            # Its disk was rolled back, or its recovery took a corrupted end for a torn write.
            logger.error(
                "a follower lost acknowledged entries",
                extra={"peer": node.id, "acked": progress.acked, "has": reported},
            )
            progress.acked = reported
            self._update_match_index(node, progress)
        self.has_unsent = True
        progress.next_index = max(progress.acked + 1, min(reply.next_index, progress.next_index))

    def on_alive(self, node: Peer, message: Alive) -> None:
        """Record that a follower is in this term, although its reply is still to come."""
        progress = self._tracker.progress.get(node)
        if progress is not None and message.term == self._raft.term:
            self._raft.responded_at[node] = clock.now()
            progress.confirmed = max(progress.confirmed, message.sequence)

    def on_connected(self, node: Peer) -> None:
        """Resend the unacknowledged entries: messages on the old connection are lost."""
        progress = self._tracker.progress.get(node)
        if progress is not None:
            progress.next_index = (progress.acked or self._wal.last_index) + 1
            self.has_unsent = True

    # ---- the input of the commit rule, which pysyncobj runs

    def _update_match_index(self, node: Peer, progress: Progress) -> None:
        if node in self._roster.counted:
            # The cap keeps an entry from committing before it is durable on the leader too.
            self._raft.match_index[node] = min(progress.acked, self._wal.durable_index)
        else:
            self._raft.match_index[node] = 0

    def update_match_indexes(self) -> None:
        """Recompute the match indexes after an fsync or a change of members."""
        for node, progress in self._tracker.progress.items():
            self._update_match_index(node, progress)

    def may_commit(self) -> bool:
        """Return whether a follower, or a sole voter's own disk, is ahead of the commit index."""
        if not self._roster.voters:
            return self._raft.commit_index < self._wal.durable_index
        return self._raft.commit_index < max(self._raft.match_index.values(), default=0)

    # ---- sending

    def send_due(self, *, heartbeat: bool, has_committed: bool) -> None:
        """Send the entries and commit notices that are due; with `heartbeat`, a round for reads."""
        followers = self._tracker.progress
        if has_committed and self.notice_at is None:
            self.notice_at = clock.now() + COMMIT_NOTICE_S
        if self._withholds_entries and self._is_noop_committed() and self._is_config_committed():
            self._withholds_entries = False
            self.has_unsent = True
        if self.has_unsent or heartbeat or clock.now() >= self.resume_at:
            self.has_unsent = False
            self.resume_at = float("inf")
            for node in followers:
                self._replicate(node, heartbeat=False)
                if heartbeat:
                    # A message of its own: only an empty one is confirmed before the fsync.
                    self._replicate(node, heartbeat=True)
            if self.notice_at is not None and self._tracker.all_notified():
                self.notice_at = None
        if self.notice_at is not None:
            is_due = clock.now() >= self.notice_at
            for node, progress in followers.items():
                if is_due or progress.has_subscribers:
                    self._notify_commit(node, progress)
            if is_due:
                self.notice_at = None

    def send_heartbeats(self) -> None:
        """Send every follower a heartbeat, with entries if any."""
        for node in self._tracker.progress:
            self._replicate(node, heartbeat=True)

    def send_commit_notice(self, node: Peer) -> None:
        """Send a follower the commit index without delay, unless it has been sent already."""
        self._notify_commit(node, self._tracker.progress[node])

    def _replicate(self, node: Peer, *, heartbeat: bool) -> None:
        """Send as much as the follower's window allows; with `heartbeat`, at least one message."""
        if self._gate.holds_vote:
            return  # after a power loss, a sole voter would lead this term again with other entries
        progress = self._tracker.progress[node]
        while node in self._roster.connected:
            start = progress.next_index
            if start > self._wal.last_index and not heartbeat:
                return
            if start < self._wal.first_index:
                self._offer_snapshot(node, heartbeat=heartbeat)
                return
            entries = self._sendable_entries(node, start, progress)
            if not entries and not heartbeat:
                return
            self._context.sequence += 1
            commit = min(self._raft.commit_index, self._wal.durable_index)
            prev_term = self._wal.term_at(start - 1)
            packed = self._pack_entries(start, entries)
            message = AppendEntries(
                self._raft.term, self._context.sequence, commit, start - 1, prev_term, packed
            )
            progress.next_index = start + len(entries)
            progress.notified_commit = commit
            self._gate.post(node.id, message)
            heartbeat = False

    def _offer_snapshot(self, node: Peer, *, heartbeat: bool) -> None:
        """Offer the snapshot with each heartbeat; the follower fetches it by itself."""
        self._context.snapshots.request()
        mark = self._context.snapshots.available
        if heartbeat and mark is not None:
            self._context.sequence += 1
            offer = SnapshotOffer(
                self._raft.term, self._context.sequence, mark.index, mark.term, mark.size
            )
            self._gate.post(node.id, offer)

    def _sendable_entries(self, node: Peer, start: int, progress: Progress) -> list[Entry]:
        journal = self._journal
        end = self._wal.last_index + 1
        is_learner = node not in self._roster.counted  # or a voter's node with another disk
        if is_learner and not self._is_config_committed():
            # That config may demote the node, and then be lost elsewhere. The node would not
            # campaign, and with its longer log would deny its vote to those that still need it.
            end = self._members.index
            self._withholds_entries = True
        if is_learner and not self._is_noop_committed():
            # An earlier leader may have begun to promote the node, and then needs its vote. With
            # entries that no running voter has, the node would deny it, and would not campaign.
            end = min(end, self._raft.commit_index + 1, self._noop_index)
            self._withholds_entries = True
        if start >= end:
            return []
        if progress.is_full and not self._sends_to_full_disk(progress):
            return []
        is_in_flight = start > progress.acked + 1
        if is_in_flight and journal.bytes_between(progress.acked, start - 1) >= WINDOW_BYTES:
            return []
        now = clock.now()
        is_paced = start <= self._raft.commit_index and not self._is_needed(node)
        due = self._next_send_time(progress.pace, now) if is_paced else now
        if is_in_flight and node in self._roster.learners:
            # A nearby learner replies at once. A remote one gets fewer, larger messages: cheaper.
            is_small = journal.bytes_between(start - 1, journal.last_index) < BATCH_BYTES
            if is_small:
                due = max(due, progress.sent_at + GATHER_S)
        if due > now:
            self.resume_at = min(self.resume_at, due)
            return []
        entries = journal.read(start, BATCH_BYTES, end) or []
        if entries:
            progress.sent_at = now
            if is_paced:
                progress.pace.credit_bytes -= journal.bytes_between(start - 1, entries[-1].index)
        return entries

    def _is_noop_committed(self) -> bool:
        return self._noop_index <= min(self._raft.commit_index, self._wal.durable_index)

    def _is_config_committed(self) -> bool:
        # A sole voter's commit index runs ahead of its disk.
        return self._members.index <= min(self._raft.commit_index, self._wal.durable_index)

    def _sends_to_full_disk(self, progress: Progress) -> bool:
        """Return whether a follower with a full disk gets entries now.

        Entries are sent only while no majority has disk space, so that trims and deletions can
        commit, and at most once per heartbeat period, because the follower may drop them.
        """
        is_due = clock.now() >= progress.sent_at + self._context.timing.append_period_s
        return is_due and not self._tracker.majority_has_room()

    def _is_needed(self, node: Peer) -> bool:
        """Return whether a leadership transfer or commits wait for `node`."""
        return node == self._transfer.target or self._tracker.is_needed(node)

    def _next_send_time(self, pace: CatchUpRate, now: float) -> float:
        """Refill a follower's catch-up token bucket; return when it may next be sent entries."""
        last_index = self._wal.last_index
        rate = self._context.catchup_bytes_per_s
        earned = rate * (now - pace.at) + self._journal.bytes_between(pace.last_index, last_index)
        pace.credit_bytes = min(pace.credit_bytes + earned, WINDOW_BYTES)
        pace.at = now
        pace.last_index = last_index
        return now if pace.credit_bytes >= 0 else now + (1 - pace.credit_bytes) / rate

    def _pack_entries(self, start: int, entries: list[Entry]) -> list[Entry]:
        """Encode `entries` once for all followers that get the same ones."""
        if not entries:
            return entries
        span = (start, entries[-1].index)
        if span == self._packed_span:
            return self._packed
        packed = pack_entries(entries)
        # A lagging follower's entries must not evict those that the others are about to get.
        if span > self._packed_span:
            self._packed_span = span
            self._packed = packed
        return packed

    def _notify_commit(self, node: Peer, progress: Progress) -> None:
        commit = min(self._raft.commit_index, self._wal.durable_index)
        # A follower that was not sent that entry yet would only drop the notice.
        is_useful = progress.notified_commit < commit < progress.next_index
        if is_useful and node in self._roster.connected:
            progress.notified_commit = commit
            notice = CommitNotice(self._raft.term, commit, self._wal.term_at(commit))
            self._gate.post(node.id, notice)
