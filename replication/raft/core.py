"""Raft, with pysyncobj's elections and our own replication.

pysyncobj 0.3.17 loses acknowledged writes in seven ways (`replication/DESIGN.md` names them).
`Elections` keeps its election skeleton; `FollowerRole`, `LeaderRole` and `RaftCore` replace the
rest: appending, acknowledging, applying, reading. None of them does I/O or uses an event loop:
messages come in through `receive`, go out through the gate, time passes through `tick`, and the
same code runs in a simulator.

Invariants:

- Nothing that promises durability leaves before it is durable (the gate), and the leader's own copy
  counts only after its own fsync: a follower's match index is capped by the leader's durable index.
- Only an entry whose term differs is truncated, never one at or below the commit index: that stops
  the node.
- The commit index moves only to what the current message has verified.
- Replies carry the term and echo the sequence; those of another term are ignored.
- A voter counts once, and only if it is a member by the newest config in the log (`members.py`).
- One voter changes at a time, never the leader, and only after the previous change and this term's
  no-op are applied.
- A fenced node ignores all messages, and commits nothing more (`fence.py`).
- Apply never passes the durable index; a client gets its response only after the entry is applied.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Collection
from typing import Any, Protocol

from ...common.health.leadership import Voter, may_succeed, successor_rank
from ..config import Timing
from ..errors import MembershipConflict
from ..runtime import clock
from .following import Machine
from .gate import Gate
from .journal import RaftJournal
from .leading import LeaderRole
from .members import Config, Members, encode_config, is_one_step, next_automatic_change
from .messages import Message, TimeoutNow
from .progress import LeadershipTransfer, Progress
from .upstream import CANDIDATE, COMMAND, MEMBERS, Hooks, Peer

logger = logging.getLogger(__name__)

CAUGHT_UP_BYTES = 256 << 10
"""The most log bytes that a node may lag and still be promoted to voter or chosen as successor."""
COMMIT_NOTICE_S = 0.001
"""Delay of a `CommitNotice`: an AppendEntries sent meanwhile carries the commit index anyway.

A follower with waiting subscribers gets its notice at once.
"""
NO_MAJORITY = "the new voters would have no reachable majority"


class Proposal(Protocol):
    """The waiter for a proposed entry. Exactly one of its methods is called, once."""

    def on_applied(self, result: Any) -> None: ...
    def on_unknown_outcome(self) -> None:
        """Report that leadership was lost: the entry may still be committed."""


class RaftCore(LeaderRole):
    """A complete Raft node: the roles, plus proposals, reads, membership and leadership transfer.

    Owns the proposals that wait to be applied and the transfer in progress. Each proposal is
    resolved exactly once: with its result after apply, or as unknown when leadership is lost. No
    proposal is accepted during a transfer. It does no I/O and keeps the invariants in the module
    docstring.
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
        self._waiting: dict[int, Proposal] = {}
        """Proposals that are not applied yet, by Raft index."""
        self.slow_peers: set[str] = set()
        """The voters that become the successor only if no other can; set by `Handover`."""
        self.unelectable_peers: set[str] = set()
        """The voters that hear no majority; set by `Handover`."""
        self._notice_at: float | None = None
        self._transfer: LeadershipTransfer | None = None
        self._has_next_step = False
        """True if an automatic membership change is pending: a promotion or a new disk id."""
        super().__init__(members, timing=timing, journal=journal, gate=gate, machine=machine)
        self._raft.attach(
            Hooks(
                run_pre_vote=self._run_pre_vote,
                request_vote=self._request_vote,
                grant_vote=self._grant_vote,
                begin_leadership=self._begin_leadership,
                on_noop_appended=self._on_noop_appended,
                end_leadership=self._on_leadership_lost,
                send_heartbeats=self._send_heartbeats,
                apply_committed=self._apply_committed,
            )
        )

    def next_wake(self) -> float:
        """Return the time, by `clock.now`, at which the next tick is due at the latest."""
        if self.is_leader:
            due = min(self._raft.next_heartbeat_at, self._resume_at)
            return due if self._notice_at is None else min(due, self._notice_at)
        soon = clock.now() + 0.01
        return max(self._raft.election_deadline, soon)

    # ---- proposals

    @property
    def is_transferring(self) -> bool:
        """True during a leadership transfer: proposals stop so that the successor can catch up."""
        return self._transfer is not None

    def propose(self, command: bytes, proposal: Proposal) -> int:
        """Append `command` as the next entry and return its Raft index. On the leader only."""
        assert self.is_leader
        assert not self.is_transferring
        index = self._wal.last_index + 1
        self._wal.append(index, self._raft.term, COMMAND + command)
        self._waiting[index] = proposal
        self._kick = True
        return index

    @property
    def has_many_waiting(self) -> bool:
        """True if more than one entry proposed here is in flight."""
        return len(self._waiting) > 1

    def read_index(self, callback: Callable[[int | None], None]) -> None:
        """Call `callback` with a Raft index that covers all acknowledged writes (ReadIndex).

        The callback gets None if this node is not the leader, or stops being it.
        """
        if not self.is_leader or self._noop_index is None:
            callback(None)
            return
        # Until this term's no-op is committed, the commit index may lag behind the previous
        # leader's (Raft, section 8).
        self._reads.add(max(self._raft.commit_index, self._noop_index), self._sequence, callback)
        self._kick = True

    def hand_off_leadership(self, peer: str | None = None, *, extra_s: float = 0.0) -> bool:
        """Stop accepting proposals, and transfer leadership once the target has the whole log.

        The target is `peer`, else the best follower. The attempt ends after an election timeout
        plus `extra_s`. Returns False if there is no target.
        """
        candidates = [node for node in self._counted & self._connected if peer in (None, node.id)]
        if not self.is_leader or not candidates:
            return False
        until = clock.now() + self.timing.election_timeout_s_max + extra_s
        self._transfer = LeadershipTransfer(max(candidates, key=self._preference), until)
        return True

    def resign(self) -> None:
        """Stop leading without a successor, and give the others time to elect one."""
        self._raft.step_down()
        self._resigned_at = clock.now()
        self.gate.reconnect()  # queued entries would count as heartbeats

    def successor(self, among: Collection[str] | None = None) -> str | None:
        """Return the id of the best follower to take over leadership now, or None.

        The follower must be a connected voter that is caught up, and `may_lead`.
        """
        fit = [
            node
            for node in self._counted & self._connected
            if self.may_lead(node.id)
            and (among is None or node.id in among)
            # Behind a slow link, much is in flight to every follower.
            and (
                self._is_caught_up(node.id)
                or self._progress[node].acked >= self._raft.commit_index > 0
            )
        ]
        return max(fit, key=self._preference).id if fit else None

    def may_lead(self, peer: str) -> bool:
        """Return whether this leader may hand over to a follower of its own accord."""
        return may_succeed(self._as_voter(self._node(peer)), is_leader_short=self.disk_is_short)

    def _preference(self, node: Peer) -> tuple[tuple[bool, ...], bool, int, str]:
        is_fast = node.id not in self.slow_peers and self._is_caught_up(node.id)
        return successor_rank(self._as_voter(node)), is_fast, self._progress[node].acked, node.id

    def _as_voter(self, node: Peer) -> Voter:
        member, progress = self.members.newest.get(node.id), self._progress[node]
        return Voter(
            node.id,
            progress.is_short,
            progress.is_full,
            is_drained=member is not None and member.is_drained,
            is_electable=node.id not in self.unelectable_peers,
        )

    # ---- messages

    def receive(self, peer: str, message: Message) -> bool:
        """Handle a message from an admitted peer; return whether a tick should follow."""
        if self.members.fenced_by is not None:
            return True
        handler = self._HANDLERS.get(type(message))
        return handler is not None and handler(self, self._node(peer), message) is not False

    def on_connected(self, peer: str) -> None:
        """Record a new connection to `peer`; a leader resends the unacknowledged entries.

        Messages in flight on the old connection are lost.
        """
        super().on_connected(peer)
        node = self._node(peer)
        if self.is_leader and node in self._progress:
            acked = self._progress[node].acked
            self._next[node] = (acked or self._wal.last_index) + 1
            self._kick = True

    def on_introduced(self, peer: str, disk_id: str) -> None:
        is_new = self._disk_ids.get(peer) != disk_id
        super().on_introduced(peer, disk_id)
        if is_new and self._progress.pop(self._node(peer), None) is not None:
            # Acknowledgements from the peer's previous disk do not apply to this one.
            self._sync_progress()

    def _begin_leadership(self) -> None:
        self._end_election()
        self._progress = {}
        self._sync_progress()
        self._reads.fail()
        self.is_leader = True
        self._noop_index = self._wal.last_index + 1

    def _on_noop_appended(self) -> None:
        if not self.members.is_known:
            self._append_config(self.members.bootstrap_config(self._disk_ids))
        self._kick = True
        logger.info("became leader", extra={"term": self._raft.term, "index": self._noop_index})

    def _on_applied(self, index: int, result: Any) -> None:
        proposal = self._waiting.pop(index, None)
        if proposal is not None:
            proposal.on_applied(result)

    def _on_leadership_lost(self) -> None:
        self.is_leader = False
        is_planned = self._transfer is not None and self._transfer.sent
        event = "transferred leadership" if is_planned else "lost leadership"
        logger.log(
            logging.INFO if is_planned else logging.WARNING, event, extra={"term": self._raft.term}
        )
        # Not the current time: a frozen leader finds out long after another has taken over.
        reply_times = sorted(
            [
                clock.now(),
                *(self._raft.responded_at.get(node, 0.0) for node in self._raft.other_voters),
            ]
        )
        self._led_at = max(self._led_at, reply_times[(len(reply_times) - 1) // 2])
        self._transfer = self._notice_at = None
        self._progress = {}
        self._reads.fail()
        waiting, self._waiting = self._waiting, {}
        for proposal in waiting.values():
            proposal.on_unknown_outcome()

    # ---- members, on the leader

    def may_change_members(self) -> bool:
        """Return whether this leader has applied its no-op and the last change of members.

        Without the no-op, an uncommitted change of an earlier leader could still win against ours.
        """
        if not self.is_leader or self._noop_index is None or self._transfer is not None:
            return False
        return bool(self._applied >= max(self.members.index, self._noop_index))

    def change_members(self, config: Config) -> None:
        """Append `config`, which takes effect at once. Raises MembershipConflict."""
        me = config.get(self.node_id)
        if not self.may_change_members():
            raise MembershipConflict("another membership change is not committed yet")
        if me is None or not me.is_voter or not is_one_step(self.members.newest, config):
            raise MembershipConflict("only one voter can change at a time, and not the leader")
        # Without a live majority nothing commits any more, not even the change back.
        if not self._has_majority(config):
            raise MembershipConflict(NO_MAJORITY)
        self._append_config(config)

    def awaits_replies(self, config: Config, sequence: int) -> bool:
        """Return whether `config` drops a voter, and the rest have yet to prove their majority.

        Only replies to messages after `sequence` prove it: a voter that has just crashed still
        counts as recently heard. Once it no longer does, `change_members` refuses `config`.
        """
        voters = config.voters()
        if len(voters) >= len(self.members.newest.voters()) or not self._has_majority(config):
            return False
        replied = {node.id for node in self._counted if self._progress[node].sequence > sequence}
        return 2 * (1 + len(replied & voters.keys())) <= len(voters)

    def _has_majority(self, config: Config) -> bool:
        """Return whether enough of the voters in `config` have responded recently to commit."""
        horizon = clock.now() - self.timing.check_quorum_s
        voters = config.voters()
        alive = {node.id for node in self._counted if self._raft.responded_at[node] > horizon}
        return 2 * (1 + len(alive & voters.keys())) > len(voters)

    def _append_config(self, config: Config) -> None:
        index = self._wal.last_index + 1
        self._wal.append(index, self._raft.term, MEMBERS + encode_config(config))
        self.members.add(index, config)
        self._adopt_config()
        self._kick = True
        roles = {member.id: member.role for member in config.members}
        logger.info("changing membership", extra={"index": index, "members": roles})

    def _adopt_config(self) -> None:
        super()._adopt_config()
        if self.is_leader:
            self._sync_progress()

    def _sync_progress(self) -> None:
        """Add and remove `Progress` records so that they match the current membership."""
        targets = self._raft.other_voters | self._learners
        for node in targets - set(self._progress):
            self._progress[node] = Progress()
            self._next[node] = self._wal.last_index + 1
            self._raft.responded_at[node] = clock.now()
        for node in set(self._progress) - targets:
            del self._progress[node]
        # Voters are sent to first: appends wait for them.
        in_order = sorted(self._progress.items(), key=lambda item: item[0] in self._learners)
        self._progress = dict(in_order)
        step = next_automatic_change(self.members.newest, self._disk_ids, lambda _: True)
        self._has_next_step = step is not None
        self.on_durable()
        if self._transfer is not None and self._transfer.target not in self._raft.other_voters:
            self._transfer = None

    def _is_caught_up(self, peer: str) -> bool:
        progress = self._progress.get(self._node(peer))
        if progress is None or progress.acked < self.members.index:
            return False
        missing = self.journal.bytes_between(progress.acked, self._wal.last_index)
        return missing <= CAUGHT_UP_BYTES

    def _is_needed(self, node: Peer) -> bool:
        """Return whether commits depend on `node`, or it is the leadership transfer's target."""
        is_target = self._transfer is not None and self._transfer.target == node
        return is_target or super()._is_needed(node)

    def _may_be_promoted(self, peer: str) -> bool:
        """Return whether a learner has caught up, or its catch-up rounds are short enough.

        A remote learner always lags, so rounds below the minimum election timeout also qualify.
        """
        if self._is_caught_up(peer):
            return True
        progress = self._progress.get(self._node(peer))
        if progress is None or progress.acked < self.members.index:
            return False
        taken_s = max(progress.round.previous_s, clock.now() - progress.round.began_at)
        return taken_s < self.timing.election_timeout_s_min

    def _append_automatic_change(self) -> None:
        """Append the next automatic membership change, if any: a new disk id or a promotion."""
        if self.may_change_members():
            step = next_automatic_change(self.members.newest, self._disk_ids, self._may_be_promoted)
            if step is not None:
                self._append_config(step)

    # ---- leading

    def has_work(self) -> bool:
        """Return whether a tick would do something now, timers aside."""
        if super().has_work() or self._kick or self._transfer is not None:
            return True
        if not self.is_leader:
            return False
        return self._may_commit() or self._has_next_step

    # ---- the tick

    def tick(self) -> None:
        """Run the timers that are due, and act on the messages since the last tick."""
        if self.members.fenced_by is not None:
            self._retire()
        committed = self._raft.commit_index
        if self._is_upstream_tick_due():
            self._raft.tick()
        if not self.is_leader:
            return
        if self._noop_index is not None and self._applied >= self._noop_index:
            self.synced = True
        if self._raft.commit_index > committed and self._notice_at is None:
            self._notice_at = clock.now() + COMMIT_NOTICE_S
        self._replicate_new_entries()
        if self._reads.waiting:
            self._reads.check(self._count_replied, self._is_quorum)
        if self._has_next_step:
            self._append_automatic_change()
        if self._transfer is not None:
            self._transfer_when_ready(self._transfer)

    def _retire(self) -> None:
        """Step down and stop serving, because a new cluster has replaced and fenced this one."""
        self._raft.step_down()
        self.synced = False

    def _is_upstream_tick_due(self) -> bool:
        """Return whether pysyncobj has timers, votes, commits or apply to do; usually not."""
        if super().has_work():
            return True
        if self.is_leader:
            return clock.now() > self._raft.next_heartbeat_at or self._may_commit()
        return self._raft.role == CANDIDATE or clock.now() > self._raft.election_deadline

    def _replicate_new_entries(self) -> None:
        round_needed = bool(self._reads.waiting) and self._reads.start_round(self._sequence)
        if self._kick or round_needed or clock.now() >= self._resume_at:
            self._kick, self._resume_at = False, float("inf")
            for node in self._progress:
                self._replicate(node, heartbeat=round_needed)
            if all(
                progress.notified_commit >= self._raft.commit_index
                for progress in self._progress.values()
            ):
                self._notice_at = None
        if self._notice_at is not None:
            is_due = clock.now() >= self._notice_at
            for node, progress in self._progress.items():
                if is_due or progress.has_subscribers:
                    self._notify_commit(node, progress)
            if is_due:
                self._notice_at = None

    def _transfer_when_ready(self, hand_off_leadership: LeadershipTransfer) -> None:
        if clock.now() > hand_off_leadership.until:
            self._transfer = None
        elif (
            not hand_off_leadership.sent
            and self._progress[hand_off_leadership.target].acked == self._wal.last_index
        ):
            hand_off_leadership.sent = True
            self.gate.post(hand_off_leadership.target.id, TimeoutNow(self._raft.term))
