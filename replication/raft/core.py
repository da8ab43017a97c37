"""A Raft node. `RaftCore` passes each message, request and tick to one of its parts:

    SyncObjAdapter  upstream.py   term, vote and role; elections, the commit rule and check-quorum
    Elections       elections.py  the pre-vote, the election timer, and which votes count
    Follower        following.py  the receiver of AppendEntries
    Leadership      leading.py    one term as the leader; it exists only during that term
    Applier         applying.py   committed entries, into the state machine

`DESIGN.md` leads from each rule of the Raft paper's figure 2 to its code and its test. No part does
I/O or uses an event loop: messages come in through `receive`, go out through the gate, time passes
through `tick`, and the same code runs in a simulator.

Invariants:

- Nothing that promises durability leaves before it is durable (the gate), and the leader's own copy
  counts only after its own fsync: a follower's match index is capped by the leader's durable index.
- Only an entry whose term differs is truncated, never one at or below the commit index or this
  node's commit mark: that stops the node.
- The commit index moves only to what the current message has verified.
- Replies carry the term and echo the sequence; those of another term are ignored.
- A voter counts once, and only if it is a member by the newest config in the log (`members.py`).
- One voter changes at a time, never the leader, and only after the previous change and this term's
  no-op are applied.
- A learner gets a config only once that is committed, and durable on the leader.
- A learner gets only committed entries until this term's no-op is committed.
- For both rules, a voter's node is a learner unless it has the disk that the config names.
- A fenced node ignores all messages, and commits nothing more (`fence.py`).
- Apply never passes the durable index; a client gets its response only after the entry is applied.
- A node that serves reads applies a leader's commits only once that leader's term is durable here.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Sized
from operator import attrgetter
from typing import Any, Final

from ...common.health.leadership import Disk
from ..config import Limits, Timing
from ..errors import MembershipConflict
from ..runtime import clock
from .applying import Applier, Machine
from .bootstrap import Bootstrap
from .context import RaftContext
from .elections import Elections, ElectionTimeout
from .following import Follower
from .gate import Gate
from .journal import RaftJournal
from .leading import Leadership, Proposal
from .members import Config, Members, is_one_step
from .messages import (
    Alive,
    AppendEntries,
    AppendReply,
    CommitNotice,
    Message,
    PreVoteReply,
    PreVoteRequest,
    SnapshotOffer,
    TimeoutNow,
    Vote,
    VoteRequest,
)
from .progress import Progress
from .read_index import OnReadIndex
from .roster import Roster
from .upstream import CANDIDATE, FOLLOWER, LEADER, Hooks, Peer, SyncObjAdapter

NO_MAJORITY = "the new voters would have no reachable majority"


def _read_only(path: str) -> Any:
    """Return a property for an attribute of a part. Reading it runs no Python code."""
    return property(attrgetter(path))


class RaftCore:
    """The interface of a Raft node. It owns the parts, and begins and ends each `Leadership`.

    Callers change it only through its methods, and see none of pysyncobj's types.
    """

    is_leader: bool = _read_only("_raft.is_leader")
    synced: bool = _read_only("_applier.synced")
    backlog: bool = _read_only("_applier.backlog")
    applied_bytes: int = _read_only("_applier.applied_bytes")
    sent: int = _read_only("_context.sequence")
    disk_is_short: bool = _read_only("_context.disk.is_short")
    disk_is_full: bool = _read_only("_context.disk.is_full")
    subscribers: tuple[Sized, ...] = _read_only("_follower.subscribers")

    def __init__(
        self,
        members: Members,
        *,
        timing: Timing,
        journal: RaftJournal,
        gate: Gate,
        machine: Machine,
    ) -> None:
        self._led_at = clock.now()
        """When this node last led with a majority; until then, when it started."""
        self.node_id: Final = members.node_id
        self.members: Final = members
        self.timing: Final = timing
        self.journal: Final = journal
        self.gate: Final = gate
        self.bootstrap: Final = Bootstrap(members, self.is_connected)

        timeout = ElectionTimeout(members, timing)
        self._raft = SyncObjAdapter(
            Peer(self.node_id),
            timing=timing,
            wal=journal.wal,
            commit_index=machine.applied_index,
            election_timeout=timeout.choose_s,
        )
        self._roster = Roster(members, self._raft)
        self._context = RaftContext(
            raft=self._raft,
            journal=journal,
            gate=gate,
            members=members,
            roster=self._roster,
            timing=timing,
            catchup_bytes_per_s=Limits().log_catchup_bytes_per_s,
        )
        self.snapshots: Final = self._context.snapshots
        self._elections = Elections(self._context, self.bootstrap, timeout)
        self._applier = Applier(self._context, machine, self._on_applied)
        self._follower = Follower(self._context, self._elections, self._applier)
        self._leadership: Leadership | None = None

        self._handlers: dict[type, Callable[[Peer, Any], bool | None]] = {
            PreVoteRequest: self._elections.on_pre_vote_request,
            PreVoteReply: self._elections.on_pre_vote_reply,
            VoteRequest: self._elections.on_vote_request,
            Vote: self._elections.on_vote,
            TimeoutNow: self._elections.on_timeout_now,
            AppendEntries: self._follower.on_append_entries,
            CommitNotice: self._follower.on_commit_notice,
            SnapshotOffer: self._follower.on_snapshot_offer,
            AppendReply: self._on_append_reply,
            Alive: self._on_alive,
        }
        """The handler of each message. It returns False if no tick has to follow."""
        hooks = Hooks(
            run_pre_vote=self._elections.run_pre_vote,
            request_vote=self._elections.request_vote,
            grant_vote=self._elections.grant_vote,
            on_new_term=self._applier.on_new_term,
            begin_leadership=self._begin_leadership,
            on_noop_appended=lambda: self._leading().on_noop_appended(),
            end_leadership=self._end_leadership,
            send_heartbeats=lambda: self._leading().replicator.send_heartbeats(),
            apply_committed=self._applier.apply_committed,
        )
        self._raft.attach(hooks)

    # ---- proposals and reads

    def propose(self, command: bytes, proposal: Proposal) -> int:
        """Append `command` as the next entry and return its Raft index. On the leader only."""
        assert self._leadership is not None, f"expected a leader, got a {self.state_name()}"
        return self._leadership.propose(command, proposal)

    def _on_applied(self, index: int, result: Any) -> None:
        if self._leadership is not None:
            self._leadership.on_applied(index, result)

    def read_index(self, callback: OnReadIndex) -> None:
        """Call `callback` with a Raft index that covers all acknowledged writes (ReadIndex).

        The callback gets None if this node is not the leader, or stops being it.
        """
        if self._leadership is None:
            callback(None)
        else:
            self._leadership.read_index(callback)

    def read_index_for(self, peer: str, term: int, callback: OnReadIndex) -> None:
        """Like `read_index`, for the reads of a `peer` that was in `term` after they began.

        If that peer and this leader are a majority, the callback may be called at once.
        """
        leadership = self._leadership
        node = self._roster.peers[peer]
        is_fenced = self.members.fenced_by is not None  # it leads until the next tick
        if leadership is None or is_fenced or not leadership.is_confirmed_by(node, term):
            self.read_index(callback)
            return
        leadership.replicator.send_commit_notice(node)
        callback(self._raft.commit_index)

    # ---- messages

    def receive(self, peer: str, message: Message) -> bool:
        """Handle a message from an admitted peer; return whether a tick should follow."""
        if self.members.fenced_by is not None:
            return True
        handler = self._handlers.get(type(message))
        if handler is None:
            return False
        return handler(self._roster.peers[peer], message) is not False

    def _on_append_reply(self, node: Peer, reply: AppendReply) -> bool:
        if reply.term > self._raft.term:
            self._raft.step_down(reply.term)
            return True
        leadership = self._leadership
        if leadership is None:
            return False
        is_accepted = leadership.replicator.on_append_reply(node, reply)
        if not is_accepted:
            return False
        return bool(leadership.reads.waiting) or self.has_work()

    def _on_alive(self, node: Peer, message: Alive) -> bool:
        if self._leadership is None:
            return False
        self._leadership.replicator.on_alive(node, message)
        return bool(self._leadership.reads.waiting)

    # ---- the tick

    def tick(self) -> None:
        """Run the timers that are due, and act on the messages since the last tick."""
        if self.members.fenced_by is not None:
            self._retire()
        previous_commit = self._raft.commit_index
        if self._is_upstream_tick_due():
            self._raft.tick()
        if self._leadership is not None:
            self._leadership.tick(has_committed=self._raft.commit_index > previous_commit)

    def _is_upstream_tick_due(self) -> bool:
        """Return whether pysyncobj has timers, votes, commits or apply to do; usually not."""
        if self._applier.has_work():
            return True
        if self._leadership is not None:
            is_heartbeat_due = clock.now() > self._raft.next_heartbeat_at
            return is_heartbeat_due or self._leadership.replicator.may_commit()
        return self._raft.role == CANDIDATE or clock.now() > self._raft.election_deadline

    def has_work(self) -> bool:
        """Return whether a tick would do something now, timers aside."""
        if self._applier.has_work():
            return True
        return self._leadership is not None and self._leadership.has_work()

    def next_wake(self) -> float:
        """Return the time, by `clock.now`, at which the next tick is due at the latest."""
        if self._leadership is None:
            soon = clock.now() + 0.01
            return max(self._raft.election_deadline, soon)
        replicator = self._leadership.replicator
        due = min(self._raft.next_heartbeat_at, replicator.resume_at)
        return due if replicator.notice_at is None else min(due, replicator.notice_at)

    # ---- the beginning and end of a leadership

    def _begin_leadership(self) -> None:
        self._elections.end_election()
        if not self._roster.voters:
            self.gate.record_vote()  # a sole voter wins before its vote is durable
        self._leadership = Leadership(self._context, self._applier)

    def _end_leadership(self) -> None:
        leadership = self._leading()
        self._leadership = None  # first: `end` calls back into code that may use the core
        # Not the current time: a frozen leader finds out long after another has taken over.
        self._led_at = max(self._led_at, leadership.tracker.majority_heard_at())
        self.set_unfit_peers(slow=set(), unelectable=set())
        leadership.end()

    def _leading(self) -> Leadership:
        assert self._leadership is not None, f"expected a leader, got a {self.state_name()}"
        return self._leadership

    def transfer_leadership(self, peer: str | None = None, *, extra_s: float = 0.0) -> bool:
        """Stop accepting proposals, and transfer leadership once the target has the whole log.

        The target is `peer`, else the best follower. The attempt ends after an election timeout
        plus `extra_s`. Returns False if there is no target.
        """
        if self._leadership is None:
            return False
        return self._leadership.transfer.begin(peer, extra_s)

    def resign(self) -> None:
        """Stop leading without a successor, and give the others time to elect one."""
        self._raft.step_down()
        self._elections.on_resigned()
        self.gate.reconnect()  # queued entries would count as heartbeats

    def _retire(self) -> None:
        """Step down and stop serving, because a new cluster has replaced and fenced this one."""
        self._raft.step_down()
        self.stop_serving()

    # ---- members

    def may_change_members(self) -> bool:
        """Return whether this node leads, and no earlier change or transfer is in progress."""
        return self._leadership is not None and self._leadership.may_change_members()

    def change_members(self, config: Config) -> None:
        """Append `config`, which takes effect at once. Raises MembershipConflict."""
        me = config.get(self.node_id)
        if not self.may_change_members():
            raise MembershipConflict("another membership change is not committed yet")
        if me is None or not me.is_voter or not is_one_step(self.members.newest, config):
            raise MembershipConflict("only one voter can change at a time, and not the leader")
        # Without a live majority nothing commits any more, not even the change back.
        if not self._leading().tracker.has_majority(config):
            raise MembershipConflict(NO_MAJORITY)
        self._leading().append_config(config)

    def awaits_replies(self, config: Config, sequence: int) -> bool:
        """Return whether the voters in `config` have yet to prove their majority. Leader only."""
        return self._leading().tracker.awaits_replies(config, sequence)

    # ---- events of the network and the disk

    def on_connected(self, peer: str) -> None:
        """Record that a connection to `peer` is open."""
        node = self._roster.peers[peer]
        self._roster.connected.add(node)
        self._elections.campaign_soon_if_leaderless()
        if self._leadership is not None:
            self._leadership.replicator.on_connected(node)

    def on_disconnected(self, peer: str) -> None:
        """Record that the connection to `peer` broke."""
        node = self._roster.peers[peer]
        self.gate.forget(peer)
        self._roster.connected.discard(node)
        self._elections.on_disconnected(node)

    def on_introduced(self, peer: str, disk_id: str) -> None:
        """Record the disk id that `peer` sent when it opened a connection."""
        node = self._roster.peers[peer]
        is_new_disk = self._roster.disk_ids.get(peer) != disk_id
        self._roster.set_disk_id(peer, disk_id)
        self._elections.campaign_soon_if_leaderless()
        self._follower.on_introduced(node)
        if is_new_disk and self._leadership is not None:
            self._leadership.on_new_disk(node)

    def on_still_receiving(self, peer: str) -> bool:
        """Record that a part of a message has arrived; return False, since no tick is needed."""
        self._follower.on_still_receiving(self._roster.peers[peer])
        return False

    def on_durable(self) -> None:
        """Count the entries that an fsync has made durable on this node."""
        if self._applier.awaited_position is not None:
            self._applier.on_durable()
        if self._leadership is not None:
            self._leadership.replicator.update_match_indexes()

    def advance_commit_mark(self) -> None:
        """Bring this node's own mark in `members.marks` up to date."""
        self.members.marks.advance(self.journal.wal, self._raft.commit_index)

    def on_entries_loaded(self) -> None:
        """Make the next tick use the entries that were just loaded from disk."""
        if self._leadership is not None:
            self._leadership.replicator.has_unsent = True

    # ---- settings and measurements from the rest of the node

    def update_timing(self) -> None:
        """Pass the changed `timing` to pysyncobj."""
        self._raft.update_timing()

    def set_catchup_rate(self, bytes_per_s: float) -> None:
        """Limit the rate at which a follower that is not needed for commits catches up."""
        self._context.catchup_bytes_per_s = bytes_per_s

    def set_disk_state(
        self, *, is_short: bool, is_full: bool, entry_room_bytes: float, is_critical: bool = False
    ) -> None:
        """Record this node's free space; `DiskState` defines the arguments."""
        disk = self._context.disk
        disk.is_short = is_short
        disk.is_full = is_full
        disk.is_critical = is_critical
        disk.entry_room_bytes = entry_room_bytes

    def set_unfit_peers(self, *, slow: set[str], unelectable: set[str]) -> None:
        """Record the voters to avoid as successors: slow ones, and those that hear no majority."""
        self._context.slow_peers = slow
        self._context.unelectable_peers = unelectable

    def hold_promotions(self, is_held: Callable[[str], bool]) -> None:
        """Promote no learner while `is_held` returns True for its id."""
        self._context.holds_promotion = is_held

    def watch_subscribers(self, *tables: Sized) -> None:
        """Ask the leader for commit notices without delay while any of `tables` has a reader."""
        self._follower.subscribers = tables

    def stop_serving(self) -> None:
        """Clear `synced`: this node's state is outdated, and must serve no reads."""
        self._applier.synced = False

    def serve_from(self, index: int) -> None:
        """Serve no reads until the committed entry `index` is applied."""
        self._applier.synced_index_min = index
        if self._applier.applied_index < index:
            self.stop_serving()

    # ---- the state of this node

    def state_name(self) -> str:
        names = {FOLLOWER: "follower", CANDIDATE: "candidate", LEADER: "leader"}
        return names[self._raft.role]

    def leader_id(self) -> str | None:
        return self._raft.leader.id if self._raft.leader is not None else None

    def term(self) -> int:
        return self._raft.term

    def commit_index(self) -> int:
        return self._raft.commit_index

    def applied_index(self) -> int:
        return self._applier.applied_index

    def quorum_heard_at(self) -> float:
        """Return when this leader last heard from a majority, or this follower from a leader."""
        if self._leadership is not None:
            return self._leadership.tracker.majority_heard_at()
        return self._follower.accepted_at

    def silence_s(self) -> float:
        """Return the seconds since a leader was last heard, or since the start; 0 on the leader."""
        if self.is_leader:
            return 0.0
        return clock.now() - max(self._led_at, self._follower.accepted_at)

    @property
    def is_transferring(self) -> bool:
        """True during a leadership transfer: proposals stop so that the successor can catch up."""
        return self._leadership is not None and self._leadership.transfer.target is not None

    @property
    def has_many_waiting(self) -> bool:
        """True if more than one entry proposed here is in flight."""
        return self._leadership is not None and len(self._leadership.proposals) > 1

    @property
    def has_followers(self) -> bool:
        """True on a leader that has other members."""
        return self._leadership is not None and bool(self._leadership.tracker.progress)

    # ---- the state of its peers

    def is_connected(self, peer: str) -> bool:
        return self._roster.peers[peer] in self._roster.connected

    def connected_members(self) -> list[str]:
        """Return the other members that are connected, the leader first."""
        others = [member.id for member in self.members.newest.members if member.id != self.node_id]
        others.sort(key=lambda peer: peer != self.leader_id())
        return [peer for peer in others if self.is_connected(peer)]

    def last_seen_s(self, peer: str) -> float | None:
        """Return the seconds since `peer` was last heard from, or None if that is not tracked.

        A leader tracks its followers' replies; a follower tracks only its leader.
        """
        node = self._roster.peers[peer]
        if self.is_leader:
            responded_at = self._raft.responded_at.get(node)
            return None if responded_at is None else clock.now() - responded_at
        return clock.now() - self._elections.heard_at if node == self._raft.leader else None

    def match_index(self, peer: str) -> int | None:
        """Return the Raft index that `peer` has acknowledged to this leader; None on a follower."""
        progress = self._progress_of(peer)
        return None if progress is None else progress.acked

    def last_disk(self, peer: str) -> Disk | None:
        """Return the disk that this leader counts `peer` with; None on a follower."""
        return self._progress_of(peer)

    def _progress_of(self, peer: str) -> Progress | None:
        if self._leadership is None:
            return None
        return self._leadership.tracker.progress.get(self._roster.peers[peer])

    def all_replied(self, sequence: int) -> bool:
        """Return whether every follower has replied to a message after `sequence`. Leader only."""
        return self._leading().tracker.all_replied(sequence)

    def all_caught_up(self) -> bool:
        """Return whether this node leads, and every other member has all committed entries."""
        return self.is_leader and self._leading().tracker.all_have(self._raft.commit_index)

    def majority_has_room(self) -> bool:
        """Return whether a majority has disk space above its reserve. Leader only."""
        return self._leading().tracker.majority_has_room()

    def needs_critical_disk(self) -> bool:
        """Return whether a commit depends on a follower whose disk is critical. Leader only."""
        return self._leading().tracker.needs_critical_disk()

    def successor(self, among: Collection[str] | None = None) -> str | None:
        """Return the id of the best follower to take over now, or None. Leader only."""
        return self._leading().transfer.successor(among)

    def may_lead(self, peer: str) -> bool:
        """Return whether `peer` is fit to succeed this node. Leader only."""
        return self._leading().transfer.may_lead(peer)
