"""Commits and apply: a committed entry is safe, and every node applies the same ones in order."""

from __future__ import annotations

from cute_logger.replication.raft.members import Config
from cute_logger.replication.raft.messages import AppendEntries
from cute_logger.replication.raft.upstream import COMMAND, MEMBERS

from ..disk import Disk, Membership, membership_in
from .part import Checks
from .records import Packet


class CommitChecks(Checks):
    def __init__(self, observer) -> None:
        super().__init__(observer)
        self._commit_index = self.disk.checkpoint_index
        self._own_commit: tuple[int, int, Membership] | None = None
        """The index, the term and the members of a commit here that the history lacks so far."""
        self._was_synced = False
        self._membership_index = 0
        self.proposals: dict[Proposal, None] = {}
        """The proposals that wait for their outcome."""

    # ---- the commit index

    def after_leader_message(self, packet: Packet) -> None:
        """Check that a follower commits only what this message has verified."""
        commit, message = self.core.commit_index(), packet.message
        if commit <= self._commit_index:
            return
        verified = message.commit_index
        if isinstance(message, AppendEntries):
            verified = min(verified, message.prev_index + len(message.entries))
        if message.term != self.wal.term or commit > verified:
            self.fail("commit is not verified", f"commits {commit} on {message}")
        if not self.wal.shares(self.history.committed, commit):
            self.fail("commit is not verified", f"commits other entries, up to {commit}")
        self._commit_index = commit

    def check_commit_index(self) -> None:
        commit = self.core.commit_index()
        if commit < self._commit_index:
            self.fail("commit index goes back", f"from {self._commit_index} to {commit}")
        if commit > self._commit_index:
            self._commit_index = commit
            self._check_commit_rule(commit)
        if self._own_commit is not None:
            self._record_commit()

    def _check_commit_rule(self, index: int) -> None:
        tenure, membership = self.observer.tenure, self.wal.membership
        if tenure is None:
            self.fail("commit is not verified", f"commits {index} without a leader's message")
        if self.process.members.fenced_by is not None:
            self.fail("fence does not hold", f"commits {index}")
        if self.wal.entries[index - 1].term != tenure.term:
            self.fail("commit by counting an old entry", f"commits {index} (the paper's figure 8)")
        holders = {self.disk.id, *(disk for disk, acked in tenure.acked.items() if acked >= index)}
        if not membership.is_majority(holders):
            self.fail("commit without a majority", f"commits {index} with {sorted(holders)}")
        # A sole voter's commit index runs ahead of its disk, and counts only up to there.
        if len(membership.voters) > 1 and not self.disk.shares(self.wal.entries, index):
            self.fail("commit before the leader's fsync", f"commits {index}")
        self._own_commit = index, tenure.term, membership

    def _record_commit(self) -> None:
        history = self.history
        own_index, term, membership = self._own_commit
        index = min(own_index, self.wal.durable_index)
        if index == own_index:
            self._own_commit = None
        known = len(history.committed)
        if not self.wal.shares(history.committed, min(index, known)):
            self.fail("states differ", f"commits other entries, up to {index}")
        # A deposed leader can commit the same entries later, when its last replies arrive.
        position = min(index, known)
        while position and history.commit_terms[position - 1] > term:
            position -= 1
            history.commit_terms[position] = term
        if index > known:
            history.committed += self.wal.entries[known:index]
            history.commit_terms += [term] * (index - known)
            self.observer.cluster.counts["commits"] += index - known
            self._check_is_safe(index, membership)

    def _check_is_safe(self, index: int, membership: Membership) -> None:
        """Check that the entries up to `index` would survive a power loss of all nodes."""
        disks = self._sound_disks()
        holders = {disk.id for disk in disks if disk.shares(self.history.committed, index)}
        if not membership.is_majority(holders):
            self.fail("entry is not on a majority", f"commits {index}, on {sorted(holders)}")
        for disk in disks:
            if disk.id not in holders and self._could_be_elected(disk):
                self.fail("committed entry can be lost", f"commits {index}; {disk.id} could win")

    def _sound_disks(self) -> list[Disk]:
        """Return all disks but rolled-back copies, which `marks.py` checks that no node admits."""
        return [disk for disk in self.history.disks if not disk.is_rolled_back]

    def _could_be_elected(self, candidate: Disk) -> bool:
        membership = candidate.membership
        if membership is None or candidate.id not in membership.voters.values():
            return False
        granting = {disk.id for disk in self._sound_disks() if disk.end <= candidate.end}
        return membership.is_majority(granting)

    # ---- apply

    def on_membership_applied(self, index: int, config: Config) -> None:
        if config != membership_in(self.wal.entries[index - 1]).config:
            self.fail("states differ", f"applies other members at {index}")
        self._membership_index = index

    def on_applied(self, index: int, term: int, command: memoryview | None) -> None:
        self.check_commit_index()
        history = self.history
        if index != self.process.applied_index + 1:
            self.fail("apply is out of order", f"applies {index}")
        if index > min(self._commit_index, len(history.committed)):
            self.fail("applied entry is not committed", f"applies {index}")
        entry = history.committed[index - 1]
        if self.disk.entries[index - 1 : index] != [entry]:
            self.fail("applied entry is not durable", f"applies {index}")
        kind = entry.payload[:1]
        expected = entry.payload[1:] if kind == COMMAND else None
        lacks_members = kind == MEMBERS and self._membership_index != index
        if (term, command) != (entry.term, expected) or lacks_members:
            self.fail("states differ", f"applies something else than {entry}")
        # A sole voter that commits before its term is durable has no deposed leader to return to.
        is_exposed = self.core.synced and len(self.wal.membership.voters) > 1
        if is_exposed and self.disk.term < history.commit_terms[index - 1]:
            self.fail("commit of a term that is not durable", f"serves {index}")

    def check_local_reads(self) -> None:
        is_synced = self.core.synced
        if is_synced:
            applied = self.process.applied_index
            served = self.history.served.get(self.disk.id, 0)
            if applied < served:
                self.fail("local read goes back", f"serves {applied}, and earlier {served}")
            self.history.served[self.disk.id] = applied
            if not self._was_synced and applied < self._first_index_of_term():
                self.fail("serves too early", "has applied no entry of its leader's term")
        self._was_synced = is_synced

    def _first_index_of_term(self) -> float:
        tenure = self.history.tenures.get(self.wal.term)
        return float("inf") if tenure is None else tenure.noop_index

    # ---- responses to clients

    def new_proposal(self, command: bytes) -> Proposal:
        proposal = Proposal(self, command)
        self.proposals[proposal] = None
        return proposal

    def on_stepped_down(self) -> None:
        if self.proposals:
            self.fail("proposal gets no outcome", "has stepped down")


class Proposal:
    """A client's append. It gets one outcome, and a result only after its own entry is applied."""

    def __init__(self, checks: CommitChecks, command: bytes) -> None:
        self._checks = checks
        self._payload = COMMAND + command

    def on_applied(self, index: int) -> None:
        self.on_unknown_outcome()
        checks = self._checks
        is_applied = index is not None and index <= checks.process.applied_index
        if not is_applied or checks.history.committed[index - 1].payload != self._payload:
            checks.fail("false acknowledgement", f"reports {self._payload} at {index}")

    def on_unknown_outcome(self) -> None:
        if self not in self._checks.proposals:
            self._checks.fail("proposal gets two outcomes", f"for {self._payload}")
        del self._checks.proposals[self]
