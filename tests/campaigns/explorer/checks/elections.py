"""Terms, votes and leaders: at most one leader in a term, and it has all committed entries."""

from __future__ import annotations

import math

from cute_logger.replication.raft.messages import PreVoteRequest, VoteRequest
from cute_logger.replication.raft.upstream import NOOP
from cute_logger.storage.wal.wal import Entry

from ..disk import HardState
from ..environment import TIMING
from .part import Checks
from .records import Packet, Tenure


class ElectionChecks(Checks):
    def __init__(self, observer) -> None:
        super().__init__(observer)
        self._heard = (-math.inf, "")
        """When the current term's leader was last heard, and its id."""
        self._transfer_term = 0
        """The last term whose leader has asked this node to take over."""
        self._is_transfer_new = False
        """True from a `TimeoutNow` until the next tick."""
        self._is_timer_spent = False
        """True if the last tick left the election timer expired, and no `TimeoutNow` came since."""
        self._pre_vote = (0, 0)
        """The term and the round of the last pre-vote."""
        self._pre_votes: set[str] = set()
        """The nodes that have granted that pre-vote."""
        self._votes: dict[int, set[str]] = {}
        """The disks whose vote has arrived, by term."""
        self._campaigns: dict[int, tuple] = {}
        """The end of the log, the members, and whether it was a transfer, by campaign term."""
        self._granted: set[tuple[int, str]] = set()
        """The term and the candidate of each vote that this process has cast."""

    # ---- the term and the vote

    def before_hard_state(self, new: HardState) -> None:
        wal = self.wal
        if new.term < wal.term:
            self.fail("term goes back", f"moves to term {new.term}")
        if new.term == wal.term and wal.vote not in (None, new.vote):
            self.fail("two votes in a term", f"has voted for {wal.vote}, and now for {new.vote}")
        incoming = self.observer.incoming
        if incoming is not None and isinstance(incoming.message, VoteRequest):
            self._check_request_is_considered(incoming.message)
        if new.vote == self.id:
            self._check_campaign(new.term)
        elif new.vote is not None:
            self._check_vote(new)
        if new.term > wal.term:
            self._heard = (-math.inf, "")

    def after_message_with_term(self, packet: Packet) -> None:
        if packet.message.term > self.wal.term:
            self.fail("newer term is ignored", f"has received {packet.message}")

    # ---- the voter

    def _has_live_leader(self) -> bool:
        heard_at, _ = self._heard
        return heard_at > self.process.node.now - TIMING.election_timeout_s_min

    def _check_request_is_considered(self, request: VoteRequest | PreVoteRequest) -> None:
        if request.voter is None:
            self._check_may_bootstrap()
        elif request.voter != self.disk.id:
            self.fail("vote for another disk", f"has disk {self.disk.id}, but accepts {request}")
        if self._has_live_leader() and not getattr(request, "transfer", False):
            self.fail("live leader is disrupted", f"hears its leader, but accepts {request}")

    def _check_may_bootstrap(self) -> None:
        if self.wal.membership or self.disk.joins or self.disk.cluster_id:
            self.fail("second bootstrap", "has data or is to join, but takes part in a bootstrap")
        for peer, hello in self.observer.hellos.items():
            if self.core.is_connected(peer) and not hello.is_empty:
                self.fail("second bootstrap", f"is connected to {peer}, which has data")

    def _check_candidates_log(self, request: VoteRequest | PreVoteRequest) -> None:
        if (request.last_term, request.last_index) < self.wal.end:
            self.fail("vote for an outdated log", f"ends at {self.wal.end}, but grants {request}")

    def _check_vote(self, vote: HardState) -> None:
        incoming = self.observer.incoming
        request = incoming and incoming.message
        if not isinstance(request, VoteRequest) or (request.term, incoming.sender) != vote:
            self.fail("vote without a request", f"casts {vote} on {request}")
        self._check_candidates_log(request)
        self._granted.add(vote)

    def on_vote_sent(self, peer: str, packet: Packet) -> None:
        if (packet.message.term, peer) not in self._granted:
            self.fail("vote is not durable", f"has not written its {packet.message} for {peer}")
        self._check_vote_is_durable(packet.message.term, peer)

    def _check_vote_is_durable(self, term: int, candidate: str) -> None:
        # A later term on the disk rules out a second vote just as well.
        if self.disk.term == term and self.disk.vote != candidate:
            self.fail("vote is not durable", f"announces its vote for {candidate} in term {term}")

    def on_pre_vote_reply_sent(self, peer: str, packet: Packet) -> None:
        if not packet.message.granted:
            return
        request = self.observer.incoming.message
        self._check_request_is_considered(request)
        self._check_candidates_log(request)
        if request.term < self.wal.term:
            self.fail("pre-vote for an old term", f"grants {request}")
        self._check_no_vote_is_held()

    def _check_no_vote_is_held(self) -> None:
        wal, disk = self.wal, self.disk
        if wal.vote is not None and (wal.term, wal.vote) != (disk.term, disk.vote):
            self.fail("pre-vote overtakes a vote", "takes part while its vote waits for the disk")

    # ---- the candidate

    def before_timeout_now(self, packet: Packet) -> None:
        if packet.message.term == self.wal.term:
            self._transfer_term = self.wal.term
            self._is_transfer_new = True
            self._is_timer_spent = False
            self._heard = (-math.inf, "")

    def on_pre_vote_request_sent(self, peer: str, packet: Packet) -> None:
        if self._has_live_leader():
            self.fail("live leader is disrupted", "hears its leader, but begins a pre-vote")
        self._check_no_vote_is_held()
        pre_vote = packet.message.term, packet.message.round
        if pre_vote != self._pre_vote:
            self._pre_vote = pre_vote
            self._pre_votes = set()

    def before_pre_vote_reply(self, packet: Packet) -> None:
        _, current_round = self._pre_vote
        if packet.message.granted and packet.message.round == current_round:
            self._pre_votes.add(packet.sender)

    def _check_campaign(self, term: int) -> None:
        membership = self.wal.membership
        if membership is None:
            self._check_may_bootstrap()
        elif membership.voters.get(self.id) != self.disk.id:
            self.fail("candidate is no voter", f"campaigns among {membership.voters}")
        is_transfer = self._transfer_term == self.wal.term > 0
        pre_vote_term, _ = self._pre_vote
        granted = self._pre_votes if pre_vote_term == self.wal.term else set()
        if not is_transfer and not self._is_quorum({self.id, *granted}):
            self.fail("campaign without a pre-vote", f"has only the pre-votes of {sorted(granted)}")
        self._campaigns[term] = self.wal.end, membership, is_transfer

    def _is_quorum(self, node_ids: set[str]) -> bool:
        """Return whether these nodes are a majority of the voters; in a bootstrap, all founders."""
        membership = self.wal.membership
        if membership is not None:
            return 2 * len(node_ids & membership.voters.keys()) > len(membership.voters)
        shape = self.observer.cluster.shape
        return node_ids >= set(shape.founder_ids) - set(shape.lost_founders)

    def on_vote_request_sent(self, peer: str, packet: Packet) -> None:
        request = packet.message
        if request.term not in self._campaigns:
            self.fail("vote is not durable", f"has not voted for itself, but sends {request}")
        self._check_vote_is_durable(request.term, self.id)
        end, membership, is_transfer = self._campaigns[request.term]
        voter = membership and (membership.voters.get(peer) or "")
        is_true = (request.last_term, request.last_index) == end and request.voter == voter
        if not is_true or (request.transfer and not is_transfer):
            self.fail(
                "false vote request", f"sends {request} to disk {voter}; its log ends at {end}"
            )

    def before_vote(self, packet: Packet) -> None:
        self._votes.setdefault(packet.message.term, set()).add(packet.disk_id)

    # ---- the leader

    def on_elected(self, first_entry: Entry) -> Tenure:
        """Check a node that appends its first entry as the leader, and return its new record."""
        wal, history = self.wal, self.history
        self._check_votes()
        if first_entry.payload != NOOP:
            self.fail("term without a no-op", f"begins with {first_entry}")
        other = history.tenures.get(wal.term)
        if other is not None:
            self.fail("two leaders", f"leads, as {other.process.id} did")
        earlier = sum(term < wal.term for term in history.commit_terms)
        if not wal.shares(history.committed, earlier):
            self.fail("leader lacks a committed entry", f"leads without all of the first {earlier}")
        tenure = Tenure(self.process, wal.term, wal.entries, first_entry.index)
        tenure.grace_at = self.process.node.now
        history.tenures[wal.term] = tenure
        history.newest_term = max(history.newest_term, wal.term)
        self.observer.cluster.counts["elections"] += 1
        return tenure

    def _check_votes(self) -> None:
        disk_ids = {self.disk.id, *self._votes.get(self.wal.term, ())}
        membership = self.wal.membership
        if membership is None:
            has_won = self._is_quorum({disk_id[0] for disk_id in disk_ids})
        else:
            has_won = membership.is_majority(disk_ids)
        if not has_won or self.wal.vote != self.id:
            self.fail("leader without a majority", f"leads with the votes of {sorted(disk_ids)}")

    def on_ended(self) -> None:
        """Forget the terms of a sole voter that never reached its disk: nobody has seen them."""
        tenures = self.history.tenures
        for term in [term for term in tenures if term > self.disk.term]:
            if tenures[term].process is self.process:
                del tenures[term]

    def check_role(self) -> None:
        leader = self.core.leader_id()
        if leader is None and not self.core.is_leader:
            return
        tenure = self.history.tenures.get(self.wal.term)
        if tenure is None or tenure.process.id != leader:
            self.fail("wrong leader", f"names {leader}, which has not won this term")
        if self.core.is_leader and tenure is not self.observer.tenure:
            self.fail("wrong leader", "leads without an election")

    def check_quorum(self) -> None:
        tenure = self.observer.tenure
        checked_at = self.process.node.now - 2 * TIMING.append_period_s
        horizon = checked_at - TIMING.check_quorum_s
        if tenure.grace_at < horizon and tenure.changed_at < checked_at:
            # Check-quorum concerns only liveness, so any disk of a voter counts.
            heard = {disk_id[0] for disk_id, at in tenure.heard_at.items() if at >= horizon}
            if not self._is_quorum({self.id, *heard}):
                self.fail("leader does not step down", f"hears only {sorted(heard)}")

    def on_transfer_begun(self, peer: str) -> None:
        hello = self.observer.hellos.get(peer)
        if self.wal.membership.voters.get(peer, "") != (hello and hello.disk_id):
            self.fail("transfer to an unfit node", f"{peer} is no voter with its present disk")

    def on_timeout_now_sent(self, peer: str, packet: Packet) -> None:
        tenure = self.observer.tenure
        disk_id = self.observer.hellos[peer].disk_id
        if tenure is None or tenure.acked.get(disk_id) != self.wal.last_index:
            self.fail("transfer to an unfit node", f"{peer} lacks a part of the log")

    # ---- the follower

    def after_leader_message(self, packet: Packet) -> None:
        self.after_message_with_term(packet)
        if packet.message.term == self.wal.term:
            if self.core.state_name() != "follower" or self.core.leader_id() != packet.sender:
                self.fail("leader is not followed", f"has received {packet.message}")
            if self._is_timer_spent and self._is_timer_expired():
                self.fail("election timer is not restarted", f"has received {packet.message}")
            self._heard = (self.process.node.now, packet.sender)

    def _is_timer_expired(self) -> bool:
        return self.core._raft.election_deadline < self.process.node.now

    def check_still_follows(self) -> None:
        """Check after a tick that the node has not forgotten a leader that it hears."""
        self._is_timer_spent = self._is_timer_expired()
        if self._is_transfer_new:
            self._is_transfer_new = False
            self._heard = (-math.inf, "")
        elif self._has_live_leader() and self.core.leader_id() is None:
            self.fail("live leader is forgotten", "hears its leader, but names none")

    def on_disconnected(self, peer: str) -> None:
        _, leader = self._heard
        if peer == leader:
            self._heard = (-math.inf, "")
