"""Leader election: pysyncobj's skeleton, made safe and stable.

pysyncobj (`upstream.py`) runs the election timer, grants and counts votes, keeps term and vote, and
makes a leader without a majority step down. This module adds, through its hooks:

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

from dataclasses import dataclass

from ..config import Timing
from ..runtime import clock
from .bootstrap import Bootstrap
from .context import RaftContext
from .members import Members
from .messages import PreVoteReply, PreVoteRequest, TimeoutNow, Vote, VoteRequest
from .upstream import CANDIDATE, FOLLOWER, Peer

RANKS = 4
"""The smallest number of slots that the election timeout range is divided into."""
RANK_JITTER = 0.8
"""The fraction of its slot over which a node's election timeout is randomized."""
HEAD_START_S = 0.01
DRAINED_WAIT = 3
"""Time that a drained node gives the others to elect a leader, in longest election timeouts."""
LEARNER_WAIT = 3
"""Further time for which a learner names a silent leader, in longest election timeouts."""

_NO_VOTER = ""
"""A placeholder disk id that matches no folder, sent to a voter whose disk id is unknown."""


@dataclass(slots=True)
class PreVote:
    """One round of asking whether an election could be won."""

    term: int
    round: int
    until: float
    granted: set[str]
    """Ids of the peers that would vote for this node."""


class ElectionTimeout:
    """Chooses this node's election timeouts. Each voter has its own slot, so votes rarely split."""

    def __init__(self, members: Members, timing: Timing) -> None:
        self._members = members
        self._timing = timing
        self.is_doubled = False
        """True from a pre-vote that was granted too late until there is a leader."""

    def choose_s(self, random_s: float, leader: Peer | None) -> float:
        """Map `random_s`, a timeout from the whole configured range, into this node's slot."""
        shortest_s = self._timing.election_timeout_s_min
        range_s = self._timing.election_timeout_s_max - shortest_s
        jitter = (random_s - shortest_s) / range_s
        leader_id = leader.id if leader is not None else ""
        slots = max(RANKS, len(self._members.newest.voters().keys() - {leader_id}))
        share = (self._rank(leader_id) + RANK_JITTER * jitter) / slots
        timeout_s = shortest_s + range_s * min(1.0, share)  # a learner or the leader has no slot
        return 2 * timeout_s if self.is_doubled else timeout_s

    def _rank(self, leader: str) -> int:
        """Return this node's election timeout slot: the number of voters that campaign first.

        The last known leader is not counted.

        The order rotates from the leader's id, so a node that has just died is the last to lead
        again: it may die again, and Kafka's clients avoid it for up to ten seconds.
        """
        others = (voter for voter in self._members.newest.voters() if voter != leader)
        own = self._members.node_id <= leader, self._members.node_id
        return sum((voter <= leader, voter) < own for voter in others)


class Elections:
    """Decides when this node campaigns, which candidates it considers, and which votes count.

    Owns the pre-vote and the votes received, and moves the election timer.
    """

    def __init__(
        self, context: RaftContext, bootstrap: Bootstrap, timeout: ElectionTimeout
    ) -> None:
        self._context = context
        self._raft = context.raft
        self._journal = context.journal
        self._gate = context.gate
        self._members = context.members
        self._roster = context.roster
        self._timing = context.timing
        self._bootstrap = bootstrap
        self._timeout = timeout
        self.heard_at = float("-inf")
        """When the current leader was last heard from, even by a part of a message."""
        self._patience_s = 0.0
        """Time for which the leader may be silent before this node starts an election."""
        self._resigned_at = float("-inf")
        self._pre_vote: PreVote | None = None
        self._expired_round: int | None = None
        """The last pre-vote round that timed out since this node knew a leader."""
        self._votes: set[str] = set()
        """Ids of the peers that voted for this node in its latest election."""
        self._transfer_term: int | None = None
        """The term of the election that a leadership transfer asked this node to start."""
        if not self._roster.voters:
            self._raft.election_deadline = clock.now()

    # ---- the election timer

    def on_leader_heard(self, now: float, *, is_new: bool) -> None:
        """Restart the election timer after a message from the leader."""
        self.heard_at = now
        self._pre_vote = None
        if is_new:
            self._bootstrap.on_leader_heard()
            self.end_election()
            self._patience_s = self._raft.election_timeout_s()
        if self._transfer_term != self._raft.term + 1:  # a transfer ends with its term
            self._raft.election_deadline = now + self._patience_s

    def on_partial_message(self, now: float) -> bool:
        """Delay the election while the leader's message arrives; return True once per heartbeat."""
        earliest = now + self._timing.election_timeout_s_min
        self._raft.election_deadline = max(self._raft.election_deadline, earliest)
        if now < self.heard_at + self._timing.append_period_s:
            return False
        self.heard_at = now
        return True

    def on_disconnected(self, node: Peer) -> None:
        """Campaign early if `node` was the leader: it is likely dead."""
        if node == self._raft.leader and self._raft.role == FOLLOWER:
            self._campaign_soon()
            self._raft.leader = None
            self.heard_at = float("-inf")

    def on_timeout_now(self, node: Peer, message: TimeoutNow) -> None:
        """Campaign at once and without a pre-vote: the leader transfers its leadership."""
        if message.term == self._raft.term and node == self._raft.leader:
            self._transfer_term = self._raft.term + 1
            self._raft.on_timeout_now(node, message)

    def on_resigned(self) -> None:
        self._resigned_at = clock.now()

    def end_election(self) -> None:
        """Return to the configured election timeout, now that there is a leader."""
        self._expired_round = None
        self._timeout.is_doubled = False

    def campaign_soon_if_leaderless(self) -> None:
        """Campaign soon if a majority is connected and has no leader.

        That is the case after a power failure: a leader would have sent a message on connecting. A
        new cluster waits until all nodes are connected, since its first config names their disks.
        """
        if self._raft.leader is not None or self._raft.role != FOLLOWER:
            return
        connected = {node.id for node in self._roster.voters & self._roster.connected}
        introduced = connected & self._roster.disk_ids.keys()
        if self._bootstrap.has_quorum(introduced):
            self._pre_vote = None
            self._campaign_soon()

    def _campaign_soon(self) -> None:
        soon = clock.now() + self._campaign_delay_s()
        self._raft.election_deadline = min(self._raft.election_deadline, soon)

    def _campaign_delay_s(self) -> float:
        """Return the seconds to wait before campaigning when the leader is known to be gone."""
        stagger_s = self._raft.election_timeout_s() - self._timing.election_timeout_s_min
        return HEAD_START_S + stagger_s / 2

    # ---- the pre-vote

    def run_pre_vote(self) -> bool:
        """Start or continue a pre-vote after the timer has expired; return whether to campaign."""
        if self._postpone_campaign():
            return False
        next_term = self._raft.term + 1
        if not self._roster.voters or self._transfer_term == next_term:
            self._begin_campaign()
            return True
        if self._gate.holds_vote:
            self._raft.election_deadline = clock.now() + self._raft.election_timeout_s()
            return False
        pre_vote = self._pre_vote
        if pre_vote is not None and pre_vote.term == next_term:
            if self._bootstrap.has_quorum(pre_vote.granted):
                self._begin_campaign()
                return True
            if clock.now() < pre_vote.until:
                return False
            self._expired_round = pre_vote.round
        self._request_pre_votes()
        return False

    def _postpone_campaign(self) -> bool:
        """Postpone the campaign if this node may not or should not lead yet; return True if so."""
        if not self._bootstrap.may_campaign():
            self._transfer_term = None  # or heartbeats would never restart the timer
            wait_s = LEARNER_WAIT * self._timing.election_timeout_s_max
            if clock.now() > self._raft.election_deadline + wait_s:
                self._raft.leader = None  # a proxy can keep the connection of a dead link open
            return True
        if self._bootstrap.awaits_learners():
            # Without a new deadline, all voters would campaign at once when the wait ends.
            self._raft.election_deadline = clock.now() + self._campaign_delay_s()
            return True
        return self._defers_to_others()

    def _defers_to_others(self) -> bool:
        """Return whether this node is drained or has resigned, and waits for another to win."""
        if self._transfer_term == self._raft.term + 1:
            return False
        since = self._raft.election_deadline if self._members.is_drained else self._resigned_at
        return clock.now() < since + DRAINED_WAIT * self._timing.election_timeout_s_max

    def _request_pre_votes(self) -> None:
        self._context.sequence += 1
        until = clock.now() + self._raft.election_timeout_s()
        self._pre_vote = PreVote(self._raft.term + 1, self._context.sequence, until, granted=set())
        self._raft.leader = None
        for peer in sorted(node.id for node in self._roster.voters):
            request = PreVoteRequest(
                self._raft.term,
                self._context.sequence,
                self._journal.last_index,
                self._journal.last_term,
                self._voter_disk_id(peer),
            )
            self._gate.post(peer, request)

    def on_pre_vote_request(self, node: Peer, request: PreVoteRequest) -> None:
        """Reply whether this node would vote for `node`, without changing its term or vote."""
        their_log = (request.last_term, request.last_index)
        our_log = (self._journal.last_term, self._journal.last_index)
        granted = (
            request.term >= self._raft.term
            and their_log >= our_log
            and not self._leader_is_fresh()
            and self._bootstrap.may_vote(request.voter)
            and not self._gate.holds_vote
        )
        self._gate.post(node.id, PreVoteReply(self._raft.term, request.round, granted))

    def on_pre_vote_reply(self, node: Peer, reply: PreVoteReply) -> None:
        if reply.term > self._raft.term:
            self._raft.step_down(reply.term)
            return
        if not reply.granted:
            return
        pre_vote = self._pre_vote
        if pre_vote is not None and pre_vote.round == reply.round and node in self._roster.voters:
            pre_vote.granted.add(node.id)
        elif reply.round == self._expired_round:
            self._timeout.is_doubled = True

    # ---- RequestVote, on the candidate

    def _begin_campaign(self) -> None:
        self._pre_vote = None
        self._votes.clear()

    def request_vote(self, node: Peer, term: int, last_index: int, last_term: int) -> None:
        is_transfer = term == self._transfer_term
        voter = self._voter_disk_id(node.id)
        self._gate.post_vote(node.id, VoteRequest(term, last_index, last_term, is_transfer, voter))

    def on_vote(self, node: Peer, vote: Vote) -> None:
        """Count a voter's vote once; with enough of them, this node becomes the leader."""
        if self._raft.role != CANDIDATE or vote.term != self._raft.term:
            return
        if node not in self._roster.voters or node.id in self._votes:
            return
        self._votes.add(node.id)
        # pysyncobj counts any vote, including duplicates, up to a simple majority. It therefore
        # gets the votes only once they suffice by our rules.
        if self._bootstrap.has_quorum(self._votes):
            for _ in self._votes:
                self._raft.count_vote(node, vote)

    def _voter_disk_id(self, peer: str) -> str | None:
        """Return the disk id to address in a vote request to `peer`; None during bootstrap."""
        if not self._members.is_known:
            return None
        return self._members.newest.voters().get(peer) or _NO_VOTER

    # ---- RequestVote, on the voter

    def on_vote_request(self, node: Peer, request: VoteRequest) -> None:
        """Let pysyncobj decide on a request, if this node may vote and has no live leader."""
        if not self._bootstrap.may_vote(request.voter):
            return
        if request.transfer or not self._leader_is_fresh():
            self._raft.on_vote_request(node, request)

    def grant_vote(self, node: Peer, term: int) -> None:
        self._gate.post_vote(node.id, Vote(term))

    def _leader_is_fresh(self) -> bool:
        """Return whether a live leader is known, in which case vote requests are refused."""
        horizon = clock.now() - self._timing.election_timeout_s_min
        if self._raft.is_leader:
            fresh = sum(self._raft.responded_at[node] > horizon for node in self._roster.voters)
            return self._roster.is_quorum(fresh + 1)
        return self._raft.leader is not None and self.heard_at > horizon
