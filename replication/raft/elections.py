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

from ..config import Timing
from ..runtime import clock
from .bootstrap import Bootstrap
from .fatal import Fatal
from .gate import Gate
from .journal import RaftJournal
from .members import Members
from .messages import PreVoteReply, PreVoteRequest, TimeoutNow, Vote, VoteRequest
from .upstream import CANDIDATE, FOLLOWER, LEADER, Peer, SyncObjAdapter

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


@dataclass(slots=True)
class PreVote:
    """One round of asking whether an election could be won."""

    term: int
    round: int
    until: float
    granted: set[str]
    """Ids of the peers that would vote for this node."""


class Elections:
    """The election role of a Raft node.

    Owns the term, the vote, the election timer and the sets of voters and learners. A vote counts
    once, and term and vote are durable before any peer sees them.
    """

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
        self.nodes: dict[str, Peer] = {}
        self._learners: set[Peer] = set()
        self._counted: set[Peer] = set()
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
        self._connected: set[Peer] = set()
        self._next: dict[Peer, int] = {}
        self._noop_index: int | None = None
        self._transfer_term: int | None = None
        self._applied = applied_index
        self._raft = SyncObjAdapter(
            self._node(self.node_id),
            timing=timing,
            wal=self._wal,
            commit_index=applied_index,
            election_timeout=self._choose_timeout_s,
        )
        self._adopt_config()
        if not self._raft.other_voters:
            self._raft.election_deadline = clock.now()
        if self._applied < journal.base_index:
            raise Fatal(
                f"log gap: applied up to index {self._applied},"
                f" but the log begins after {journal.base_index}"
            )

    def update_timing(self) -> None:
        """Pass the changed `timing` to pysyncobj."""
        self._raft.update_timing()

    # ---- state of this node and its peers

    def state_name(self) -> str:
        names = {FOLLOWER: "follower", CANDIDATE: "candidate", LEADER: "leader"}
        return names[self._raft.role]

    def leader_id(self) -> str | None:
        return self._raft.leader.id if self._raft.leader is not None else None

    def term(self) -> int:
        return self._raft.term

    def last_seen_s(self, peer: str) -> float | None:
        """Return the seconds since `peer` was last heard from, or None if that is not tracked.

        A leader tracks its followers' replies; a follower tracks only its leader.
        """
        node = self._node(peer)
        if self.is_leader:
            return (
                clock.now() - self._raft.responded_at[node]
                if node in self._raft.responded_at
                else None
            )
        return clock.now() - self._heard if node == self._raft.leader else None

    def is_connected(self, peer: str) -> bool:
        return self._node(peer) in self._connected

    def connected_members(self) -> list[str]:
        """Return the other members that are connected, the leader first."""
        others = [member.id for member in self.members.newest.members]
        others.sort(key=lambda node: node != self.leader_id())
        return [each for each in others if each != self.members.node_id and self.is_connected(each)]

    def _node(self, peer: str) -> Peer:
        node = self.nodes.get(peer)
        if node is None:
            node = self.nodes[peer] = Peer(peer)
        return node

    # ---- members

    def _adopt_config(self) -> None:
        """Take voters and learners from the newest config in the log, committed or not."""
        others = [member for member in self.members.newest.members if member.id != self.node_id]
        self._raft.other_voters = {self._node(member.id) for member in others if member.is_voter}
        self._learners = {self._node(member.id) for member in others if not member.is_voter}
        self._update_voters()

    def _update_voters(self) -> None:
        voters, heard = self.members.newest.voters(), self._disk_ids
        self._counted = {
            node for node in self._raft.other_voters if voters[node.id] == heard.get(node.id)
        }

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
        self._connected.add(self._node(peer))
        self._campaign_soon_if_leaderless()

    def on_disconnected(self, peer: str) -> None:
        """Record a broken connection. If `peer` was leader, it is likely dead: campaign early."""
        node = self._node(peer)
        self.gate.forget(peer)
        self._connected.discard(node)
        if node == self._raft.leader and self._raft.role == FOLLOWER:
            self._raft.election_deadline = min(
                self._raft.election_deadline, clock.now() + self._campaign_delay_s()
            )
            self._raft.leader, self._heard = None, float("-inf")

    def _campaign_soon_if_leaderless(self) -> None:
        """Campaign soon if a majority is connected and has no leader.

        That is the case after a power failure: a leader would have sent a message on connecting. A
        new cluster waits until all nodes are connected, since its first config names their disks.
        """
        here = {
            node.id for node in self._raft.other_voters & self._connected
        } & self._disk_ids.keys()
        if (
            self.bootstrap.has_quorum(here)
            and self._raft.leader is None
            and self._raft.role == FOLLOWER
        ):
            self._pre_vote = None
            self._raft.election_deadline = min(
                self._raft.election_deadline, clock.now() + self._campaign_delay_s()
            )

    # ---- votes

    def _campaign_delay_s(self) -> float:
        """Return the seconds to wait before campaigning when the leader is known to be gone."""
        return (
            HEAD_START_S
            + (self._raft.election_timeout_s() - self.timing.election_timeout_s_min) / 2
        )

    def _choose_timeout_s(self, random_s: float, leader: Peer | None) -> float:
        """Return a random election timeout in this node's slot, to make split votes rare."""
        shortest, longest = self.timing.election_timeout_s_min, self.timing.election_timeout_s_max
        dice = (random_s - shortest) / (longest - shortest)
        share = (self._rank(leader.id if leader is not None else "") + RANK_JITTER * dice) / RANKS
        timeout_s = float(shortest + (longest - shortest) * min(1.0, share))
        return 2 * timeout_s if self._has_late_voter else timeout_s

    def _end_election(self) -> None:
        """Return to the configured election timeout, now that there is a leader."""
        self._expired_round, self._has_late_voter = None, False

    def _rank(self, leader: str) -> int:
        """Return this node's election timeout slot: the number of voters that campaign first.

        The last known leader is not counted.

        The order rotates from the leader's id, so a node that has just died is the last to lead
        again: it may die again, and Kafka's clients avoid it for up to ten seconds.
        """
        others = (voter for voter in self.members.newest.voters() if voter != leader)
        own = self.node_id <= leader, self.node_id
        return sum((voter <= leader, voter) < own for voter in others)

    def _is_quorum(self, count: int) -> bool:
        return count > (len(self._raft.other_voters) + 1) / 2

    def _leader_is_fresh(self) -> bool:
        """Return whether a live leader is known, in which case vote requests are refused."""
        horizon = clock.now() - self.timing.election_timeout_s_min
        if self.is_leader:
            fresh = sum(self._raft.responded_at[node] > horizon for node in self._raft.other_voters)
            return self._is_quorum(fresh + 1)
        return self._raft.leader is not None and self._heard > horizon

    def _on_vote_request(self, node: Peer, request: VoteRequest) -> None:
        if not self.bootstrap.may_vote(request.voter):
            return
        if request.transfer or not self._leader_is_fresh():
            self._raft.on_vote_request(node, request)

    def _request_vote(self, node: Peer, term: int, last_index: int, last_term: int) -> None:
        is_transfer = term == self._transfer_term
        voter = self._voter_disk_id(node.id)
        self.gate.post_vote(node.id, VoteRequest(term, last_index, last_term, is_transfer, voter))

    def _grant_vote(self, node: Peer, term: int) -> None:
        self.gate.post_vote(node.id, Vote(term))

    def _on_vote(self, node: Peer, vote: Vote) -> None:
        wanted = self._raft.role == CANDIDATE and vote.term == self._raft.term
        if wanted and node in self._raft.other_voters and node.id not in self._voters:
            self._voters.add(node.id)
            # Upstream code counts any vote, including duplicates, up to a simple majority. It
            # therefore gets the votes only once they suffice by our rules.
            if self.bootstrap.has_quorum(self._voters):
                for _ in self._voters:
                    self._raft.count_vote(node, vote)

    def _on_timeout_now(self, node: Peer, message: TimeoutNow) -> None:
        if message.term == self._raft.term and node == self._raft.leader:
            self._transfer_term = self._raft.term + 1
            self._raft.on_timeout_now(node, message)

    def _run_pre_vote(self) -> bool:
        """Run the pre-vote; upstream calls this before an election, and starts it if True."""
        if not self.bootstrap.may_campaign():
            if (
                clock.now()
                > self._raft.election_deadline + LEARNER_WAIT * self.timing.election_timeout_s_max
            ):
                self._raft.leader = None  # a proxy can keep the connection of a dead link open
            return False
        if self.bootstrap.awaits_learners():
            self._raft.election_deadline = (
                clock.now() + self._campaign_delay_s()
            )  # or all would campaign at once
            return False
        if self._defers_to_others():
            return False
        if not self._raft.other_voters or self._transfer_term == self._raft.term + 1:
            return self._may_campaign()
        if self.gate.holds_vote:
            self._raft.election_deadline = clock.now() + self._raft.election_timeout_s()
            return False
        asked = self._pre_vote
        if asked is not None and asked.term == self._raft.term + 1:
            if self.bootstrap.has_quorum(asked.granted):
                return self._may_campaign()
            if clock.now() < asked.until:
                return False
            self._expired_round = asked.round
        self._sequence += 1
        until = clock.now() + self._raft.election_timeout_s()
        self._pre_vote = PreVote(self._raft.term + 1, self._sequence, until, set())
        self._raft.leader = None
        at = self.journal
        for peer in sorted(node.id for node in self._raft.other_voters):
            voter = self._voter_disk_id(peer)
            question = (self._raft.term, self._sequence, at.last_index, at.last_term, voter)
            self.gate.post(peer, PreVoteRequest(*question))
        return False

    def _defers_to_others(self) -> bool:
        """Return whether this node is drained or has resigned, and waits for another to win."""
        if self._transfer_term == self._raft.term + 1:
            return False
        since = self._raft.election_deadline if self.members.is_drained else self._resigned_at
        return clock.now() < since + DRAINED_WAIT * self.timing.election_timeout_s_max

    def _may_campaign(self) -> bool:
        self._pre_vote = None
        self._voters.clear()
        return True

    def _on_pre_vote_request(self, node: Peer, request: PreVoteRequest) -> None:
        theirs = (request.last_term, request.last_index)
        ours = (self.journal.last_term, self.journal.last_index)
        granted = request.term >= self._raft.term and theirs >= ours and not self._leader_is_fresh()
        granted = granted and self.bootstrap.may_vote(request.voter) and not self.gate.holds_vote
        self.gate.post(node.id, PreVoteReply(self._raft.term, request.round, granted))

    def _on_pre_vote_reply(self, node: Peer, reply: PreVoteReply) -> None:
        if reply.term > self._raft.term:
            self._raft.step_down(reply.term)
            return
        asked = self._pre_vote
        if (
            reply.granted
            and asked
            and asked.round == reply.round
            and node in self._raft.other_voters
        ):
            asked.granted.add(node.id)
        elif reply.granted and reply.round == self._expired_round:
            self._has_late_voter = True

    _HANDLERS: dict[type, Callable[..., bool | None]] = {  # noqa: RUF012
        VoteRequest: _on_vote_request,
        Vote: _on_vote,
        PreVoteRequest: _on_pre_vote_request,
        PreVoteReply: _on_pre_vote_reply,
        TimeoutNow: _on_timeout_now,
    }
