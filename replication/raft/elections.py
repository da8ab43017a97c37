"""Leader election: pysyncobj's skeleton, made safe and stable.

Upstream code (pysyncobj's own) runs the election timer, grants and counts votes, keeps term and
vote, and makes a leader without a majority step down. This module adds, through its hooks:

- pre-vote: no node raises the term unless a majority would vote for it (Ongaro's thesis, 9.6);
- a node whose vote waits for a slow disk neither campaigns nor grants pre-votes, so that the vote
  still counts when it arrives;
- a node whose pre-vote is granted too late, over a slow link, doubles its election timeout until
  there is a leader;
- stickiness: no vote against a leader that was heard from recently;
- a voter counts once, and only if it is a member with the disk that the log names (`members.py`);
- a cluster is bootstrapped by all of its nodes, not by a majority (`bootstrap.py`);
- a broken connection to the leader shortens the wait, since a killed process closes its sockets;
- so does a majority that connects without a leader, as after a power failure;
- a drained node campaigns only after the others have had time to elect a leader and failed: it may
  be the only node with all committed entries.

Term and vote go through the journal, and every vote through the gate: neither is visible before it
is durable.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

from pysyncobj import SyncObj, SyncObjConf
from pysyncobj.node import Node

from ..config import Timing
from ..runtime import clock
from .bootstrap import Bootstrap
from .gate import Gate
from .journal import RaftJournal
from .members import Members
from .messages import PreVoteReply, PreVoteRequest, TimeoutNow, Vote, VoteRequest
from .upstream import CANDIDATE, FOLLOWER, LEADER, Peer, UpstreamField

RANKS = 4
"""The number of slots that the election timeout range is divided into; see `Elections._rank`."""
RANK_JITTER = 0.8
"""The fraction of its slot over which a node's election timeout is randomized."""
HEAD_START_S = 0.01
DRAINED_WAIT = 3
"""Time that a drained node gives the others to elect a leader, in longest election timeouts."""
LEARNER_WAIT = 3
"""Further time for which a learner names a silent leader, in longest election timeouts."""

_NO_VOTER = ""
"""A placeholder disk id that matches no folder, sent to a voter whose disk id is unknown."""


class Fatal(BaseException):
    """The node must stop: continuing could violate a guarantee that it has already given."""


@dataclass(slots=True)
class PreVote:
    """One round of asking whether an election could be won."""

    term: int
    round: int
    until: float
    granted: set[str]
    """Ids of the peers that would vote for this node."""


class Elections(SyncObj):  # type: ignore[misc]
    """The election role of a Raft node.

    Owns the term, the vote, the election timer and the sets of voters and learners. A vote counts
    once, and term and vote are durable before any peer sees them.
    """

    _term = UpstreamField[int]("raftCurrentTerm")
    _voted_for = UpstreamField["str | None"]("votedForNodeId")
    _state = UpstreamField[int]("raftState")
    _leader = UpstreamField["Node | None"]("raftLeader")
    _deadline = UpstreamField[float]("raftElectionDeadline")
    _commit = UpstreamField[int]("raftCommitIndex")
    _leader_commit = UpstreamField[int]("leaderCommitIndex")
    _applied = UpstreamField[int]("raftLastApplied")
    _next = UpstreamField["dict[Node, int]"]("raftNextIndex")
    _match = UpstreamField["dict[Node, int]"]("raftMatchIndex")
    _responded = UpstreamField["dict[Node, float]"]("lastResponseTime")
    _others = UpstreamField["set[Node]"]("otherNodes")
    _connected = UpstreamField["set[Node]"]("connectedNodes")
    _transfer_pending = UpstreamField[bool]("transferInProgress")
    _noop_index = UpstreamField["int | None"]("noopIDx")
    _upstream_log = UpstreamField[RaftJournal]("raftLog")
    _next_heartbeat = UpstreamField[float]("newAppendEntriesTime")
    _need_dump = UpstreamField[bool]("needLoadDumpFile")

    def __init__(
        self,
        members: Members,
        *,
        timing: Timing,
        journal: RaftJournal,
        gate: Gate,
        applied_index: int,
    ) -> None:
        self.is_leader = False
        self.node_id = members.node_id
        self.members = members
        self.journal = journal
        self._wal = journal.wal
        self.gate = gate
        self.timing = timing
        self.bootstrap = Bootstrap(members, self.is_connected)
        self.nodes: dict[str, Node] = {}
        self._learners: set[Node] = set()
        self._counted: set[Node] = set()
        """The other voters whose disk id matches the config; only they count towards commits."""
        self._disk_ids: dict[str, str] = {}
        """Disk id that each peer named in its `Hello`, by node id."""
        self._sequence = 0
        self._heard = float("-inf")
        self._resigned_at = float("-inf")
        self._voters: set[str] = set()
        self._pre_vote: PreVote | None = None
        self._expired_round: int | None = None
        """The last pre-vote round that timed out since this node knew a leader."""
        self._has_late_voter = False
        """True if a pre-vote was granted after its round had timed out."""
        conf = SyncObjConf(autoTick=False, appendEntriesUseBatch=True, **_timeout_settings(timing))
        super().__init__(self._node(self.node_id), [], conf, transport=gate)
        self._poller = _NoSockets()
        self._need_dump = False
        self._upstream_log = journal
        self._term, self._voted_for = journal.getCurrentTerm(), journal.getVotedForNodeId()
        self._applied = self._commit = applied_index
        gate.voter_of = self._voter_disk_id
        self._adopt_config()
        if not self._others:
            self._deadline = clock.now()
        if self._applied < journal.base_index:
            raise Fatal(
                f"log gap: applied up to index {self._applied},"
                f" but the log begins after {journal.base_index}"
            )

    def update_timing(self) -> None:
        """Pass the changed `timing` to pysyncobj."""
        for name, period_s in _timeout_settings(self.timing).items():
            setattr(self.conf, name, period_s)

    # ---- state of this node and its peers

    def state_name(self) -> str:
        names = {FOLLOWER: "follower", CANDIDATE: "candidate", LEADER: "leader"}
        return names[self._state]

    def leader_id(self) -> str | None:
        return self._leader.id if self._leader is not None else None

    def term(self) -> int:
        return self._term

    def last_seen_s(self, peer: str) -> float | None:
        """Return the seconds since `peer` was last heard from, or None if that is not tracked.

        A leader tracks its followers' replies; a follower tracks only its leader.
        """
        node = self._node(peer)
        if self.is_leader:
            return clock.now() - self._responded[node] if node in self._responded else None
        return clock.now() - self._heard if node == self._leader else None

    def is_connected(self, peer: str) -> bool:
        return self._node(peer) in self._connected

    def connected_members(self) -> list[str]:
        """Return the other members that are connected, the leader first."""
        others = [member.id for member in self.members.newest.members]
        others.sort(key=lambda node: node != self.leader_id())
        return [each for each in others if each != self.members.node_id and self.is_connected(each)]

    def _node(self, peer: str) -> Node:
        node = self.nodes.get(peer)
        if node is None:
            node = self.nodes[peer] = Peer(peer)
        return node

    # ---- members

    def _adopt_config(self) -> None:
        """Take voters and learners from the newest config in the log, committed or not."""
        others = [member for member in self.members.newest.members if member.id != self.node_id]
        self._others = {self._node(member.id) for member in others if member.is_voter}
        self._learners = {self._node(member.id) for member in others if not member.is_voter}
        self._update_voters()

    def _update_voters(self) -> None:
        voters, heard = self.members.newest.voters(), self._disk_ids
        self._counted = {node for node in self._others if voters[node.id] == heard.get(node.id)}

    def on_introduced(self, peer: str, disk_id: str) -> None:
        """Record the disk id that `peer` sent when it opened a connection."""
        self._disk_ids[peer] = disk_id
        self._update_voters()
        self._campaign_soon_if_leaderless()

    def _voter_disk_id(self, peer: str) -> str | None:
        """Return the disk id to address in a vote request to `peer`; None during bootstrap."""
        if not self.members.is_known:
            return None
        return self.members.newest.voters().get(peer) or _NO_VOTER

    # ---- connections

    def on_connected(self, peer: str) -> None:
        """Record that a connection to `peer` is open."""
        self.gate._onNodeConnected(self._node(peer))
        self._campaign_soon_if_leaderless()

    def on_disconnected(self, peer: str) -> None:
        """Record a broken connection. If `peer` was leader, it is likely dead: campaign early."""
        node = self._node(peer)
        self.gate.forget(peer)
        self.gate._onNodeDisconnected(node)
        if node == self._leader and self._state == FOLLOWER:
            self._deadline = min(self._deadline, clock.now() + self._campaign_delay_s())
            self._leader, self._heard = None, float("-inf")

    def _campaign_soon_if_leaderless(self) -> None:
        """Campaign soon if a majority is connected and has no leader.

        That is the case after a power failure: a leader would have sent a message on connecting. A
        new cluster waits until all nodes are connected, since its first config names their disks.
        """
        here = {node.id for node in self._others & self._connected} & self._disk_ids.keys()
        if self.bootstrap.has_quorum(here) and self._leader is None and self._state == FOLLOWER:
            self._pre_vote = None
            self._deadline = min(self._deadline, clock.now() + self._campaign_delay_s())

    # ---- votes

    def _election_timeout(self) -> float:
        return float(self._SyncObj__generateRaftTimeout())

    def _campaign_delay_s(self) -> float:
        """Return the seconds to wait before campaigning when the leader is known to be gone."""
        return HEAD_START_S + (self._election_timeout() - self.timing.election_timeout_s_min) / 2

    def _SyncObj__generateRaftTimeout(self) -> float:  # noqa: N802
        """Return a random election timeout in this node's slot, to make split votes rare."""
        shortest, longest = self.timing.election_timeout_s_min, self.timing.election_timeout_s_max
        dice = (super()._SyncObj__generateRaftTimeout() - shortest) / (longest - shortest)
        share = (self._rank() + RANK_JITTER * dice) / RANKS
        timeout_s = float(shortest + (longest - shortest) * min(1.0, share))
        return 2 * timeout_s if self._has_late_voter else timeout_s

    def _end_election(self) -> None:
        """Return to the configured election timeout, now that there is a leader."""
        self._expired_round, self._has_late_voter = None, False

    def _rank(self) -> int:
        """Return this node's election timeout slot: the number of voters that campaign first.

        The last known leader is not counted.

        The order rotates from the leader's id, so a node that has just died is the last to lead
        again: it may die again, and Kafka's clients avoid it for up to ten seconds.
        """
        leader = self.leader_id() or ""
        others = (voter for voter in self.members.newest.voters() if voter != leader)
        own = self.node_id <= leader, self.node_id
        return sum((voter <= leader, voter) < own for voter in others)

    def _is_quorum(self, count: int) -> bool:
        return count > (len(self._others) + 1) / 2

    def _leader_is_fresh(self) -> bool:
        """Return whether a live leader is known, in which case vote requests are refused."""
        horizon = clock.now() - self.timing.election_timeout_s_min
        if self.is_leader:
            fresh = sum(self._responded[node] > horizon for node in self._others)
            return self._is_quorum(fresh + 1)
        return self._leader is not None and self._heard > horizon

    def _on_vote_request(self, node: Node, request: VoteRequest) -> None:
        if not self.bootstrap.may_vote(request.voter):
            return
        if request.transfer or not self._leader_is_fresh():
            message = {
                "type": "request_vote",
                "term": request.term,
                "last_log_index": request.last_index,
                "last_log_term": request.last_term,
            }
            self._SyncObj__onMessageReceived(node, message)

    def _on_vote(self, node: Node, vote: Vote) -> None:
        wanted = self._state == CANDIDATE and vote.term == self._term
        if wanted and node in self._others and node.id not in self._voters:
            self._voters.add(node.id)
            # Upstream code counts any vote, including duplicates, up to a simple majority. It
            # therefore gets the votes only once they suffice by our rules.
            if self.bootstrap.has_quorum(self._voters):
                for _ in self._voters:
                    counted = {"type": "response_vote", "term": vote.term}
                    self._SyncObj__onMessageReceived(node, counted)

    def _on_timeout_now(self, node: Node, message: TimeoutNow) -> None:
        if message.term == self._term and node == self._leader:
            self.gate.transfer_term = self._term + 1
            self._SyncObj__onMessageReceived(node, {"type": "timeout_now", "term": message.term})

    def _SyncObj__connectedToAnyone(self) -> bool:  # noqa: N802
        """Run the pre-vote; upstream calls this before an election, and starts it if True."""
        if not self.bootstrap.may_campaign():
            if clock.now() > self._deadline + LEARNER_WAIT * self.timing.election_timeout_s_max:
                self._leader = None  # a proxy can keep the connection of a dead link open
            return False
        if self.bootstrap.awaits_learners():
            self._deadline = clock.now() + self._campaign_delay_s()  # or all would campaign at once
            return False
        if self._defers_to_others():
            return False
        if not self._others or self.gate.transfer_term == self._term + 1:
            return self._may_campaign()
        if self.gate.holds_vote:
            self._deadline = clock.now() + self._election_timeout()
            return False
        asked = self._pre_vote
        if asked is not None and asked.term == self._term + 1:
            if self.bootstrap.has_quorum(asked.granted):
                return self._may_campaign()
            if clock.now() < asked.until:
                return False
            self._expired_round = asked.round
        self._sequence += 1
        until = clock.now() + self._election_timeout()
        self._pre_vote = PreVote(self._term + 1, self._sequence, until, set())
        self._leader = None
        at = self.journal
        for peer in sorted(node.id for node in self._others):
            voter = self._voter_disk_id(peer)
            question = (self._term, self._sequence, at.last_index, at.last_term, voter)
            self.gate.post(peer, PreVoteRequest(*question))
        return False

    def _defers_to_others(self) -> bool:
        """Return whether this node is drained or has resigned, and waits for another to win."""
        if self.gate.transfer_term == self._term + 1:
            return False
        since = self._deadline if self.members.is_drained else self._resigned_at
        return clock.now() < since + DRAINED_WAIT * self.timing.election_timeout_s_max

    def _may_campaign(self) -> bool:
        self._pre_vote = None
        self._voters.clear()
        return True

    def _on_pre_vote_request(self, node: Node, request: PreVoteRequest) -> None:
        theirs = (request.last_term, request.last_index)
        ours = (self.journal.last_term, self.journal.last_index)
        granted = request.term >= self._term and theirs >= ours and not self._leader_is_fresh()
        granted = granted and self.bootstrap.may_vote(request.voter) and not self.gate.holds_vote
        self.gate.post(node.id, PreVoteReply(self._term, request.round, granted))

    def _on_pre_vote_reply(self, node: Node, reply: PreVoteReply) -> None:
        if reply.term > self._term:
            self._step_down(reply.term)
            return
        asked = self._pre_vote
        if reply.granted and asked and asked.round == reply.round and node in self._others:
            asked.granted.add(node.id)
        elif reply.granted and reply.round == self._expired_round:
            self._has_late_voter = True

    def _step_down(self, term: int) -> None:
        """Become a follower in the later `term`."""
        self._SyncObj__setCurrentTerm(term, None)
        self._SyncObj__setState(FOLLOWER)
        self._leader = None

    def _SyncObj__setState(self, state: int) -> None:  # noqa: N802
        was_leader = self.is_leader and state != LEADER
        super()._SyncObj__setState(state)
        self.is_leader = state == LEADER
        if was_leader:
            self._deadline = clock.now() + self._election_timeout()
            self._on_leadership_lost()

    def _on_leadership_lost(self) -> None:
        """Fail all proposals and reads that wait for this node as the leader."""
        raise NotImplementedError

    # ---- upstream code paths that must not run

    def _checkCommandsToApply(self) -> None:  # noqa: N802
        """Do nothing: there is no command queue, `propose` appends at once."""

    def _SyncObj__tryLogCompaction(self) -> None:  # noqa: N802
        """Do nothing: checkpoints decide what the log may drop."""

    def _SyncObj__loadDumpFile(self, clearJournal: bool) -> None:  # noqa: N802, N803
        raise Fatal("pysyncobj's snapshots must not be loaded")

    _HANDLERS: dict[type, Callable[..., bool | None]] = {  # noqa: RUF012
        VoteRequest: _on_vote_request,
        Vote: _on_vote,
        PreVoteRequest: _on_pre_vote_request,
        PreVoteReply: _on_pre_vote_reply,
        TimeoutNow: _on_timeout_now,
    }


def _timeout_settings(timing: Timing) -> dict[str, float]:
    """Return the Raft timeouts in `timing`, keyed by pysyncobj's setting names."""
    return {
        "appendEntriesPeriod": timing.append_period_s,
        "raftMinTimeout": timing.election_timeout_s_min,
        "raftMaxTimeout": timing.election_timeout_s_max,
        "leaderFallbackTimeout": timing.check_quorum_s,
        "connectionTimeout": max(3.5, timing.election_timeout_s_max),
    }


class _NoSockets:
    """A no-op replacement for pysyncobj's poller; the transport handles all sockets."""

    def poll(self, timeout: float) -> None:
        """Return at once."""
