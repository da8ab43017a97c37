"""Changes of members: one voter at a time, so that all majorities overlap."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

from cute_logger.storage.wal.wal import Entry

from ..disk import Membership, membership_in
from ..environment import TIMING
from .part import Checks
from .records import Packet


class MemberChecks(Checks):
    def __init__(self, observer) -> None:
        super().__init__(observer)
        self._is_requested = False

    def check_members(self) -> None:
        """Check that the newest list in the log is in force."""
        members, membership = self.process.members, self.wal.membership
        if members.index != (membership.index if membership else 0):
            self.fail("wrong members", f"uses the list at {members.index}, and has {membership}")
        if membership is not None and members.newest != membership.config:
            self.fail("wrong members", f"uses {members.newest}, and has {membership}")
        if membership is not None and members.may_bootstrap:
            self.fail("second bootstrap", "has a member list, but would take part in a bootstrap")

    @contextmanager
    def requested_change(self) -> Iterator[None]:
        """Mark a change as an operator's. The leader makes the others by itself."""
        self._is_requested = True
        try:
            yield
        finally:
            self._is_requested = False

    def before_change(self, entry: Entry) -> None:
        old, new, tenure = self.wal.membership, membership_in(entry), self.observer.tenure
        if old is None:
            self._check_first_list(new)
        else:
            if self.process.applied_index < max(old.index, tenure.noop_index):
                self.fail("change is too early", "has not applied its no-op and the last change")
            if self.core.is_transferring:
                self.fail("change is too early", "is handing over")
            self._check_one_step(old, new)
            if self._is_requested:
                self._check_majority_responds(new)
        if new.voters.get(self.id) != self.disk.id:
            self.fail("leader loses its vote", f"appends {new.voters}")
        tenure.changed_at = self.process.node.now
        has_grown = old is None or len(new.config.members) > len(old.config.members)
        if has_grown or len(new.voters) > len(old.voters):
            tenure.grace_at = self.process.node.now

    def _check_first_list(self, first: Membership) -> None:
        for name, hello in self.observer.hellos.items():
            if name in first.voters and first.voters[name] != hello.disk_id:
                self.fail("first list lacks a disk", f"has heard {hello.disk_id}: {first.voters}")

    def _check_one_step(self, old: Membership, new: Membership) -> None:
        """A voter is a disk: a new disk under an old name is one voter less, and one more."""
        left = {disk_id or name for name, disk_id in old.voters.items()}
        joined = {disk_id or name for name, disk_id in new.voters.items()}
        left, joined = left - joined, joined - left
        # A founder that was lost before the bootstrap is listed by name, until it has a disk.
        gets_first_disk = len(joined) == 1 and left == {disk_id[0] for disk_id in joined}
        if len(left) + len(joined) > 1 and not gets_first_disk:
            self.fail("two voters change at once", f"goes from {old.voters} to {new.voters}")
        for name in new.voters.keys() - old.voters.keys():
            if self.observer.tenure.acked.get(new.voters[name], 0) < old.index:
                self.fail("promotion of a node that lags", f"promotes {name}")

    def _check_majority_responds(self, new: Membership) -> None:
        tenure = self.observer.tenure
        horizon = self.process.node.now - TIMING.check_quorum_s
        heard = {disk_id for disk_id, at in tenure.heard_at.items() if at > horizon}
        if tenure.grace_at <= horizon and not new.is_majority({self.disk.id, *heard}):
            self.fail("change without a live majority", f"hears {sorted(heard)} of {new.voters}")

    def on_entries_sent(self, peer: str, packet: Packet) -> None:
        """Check what a learner gets. A disk that the list does not name as a voter is one too."""
        message, membership = packet.message, self.wal.membership
        if membership is None or not message.entries:
            return
        hello = self.observer.hellos.get(peer)
        if hello is not None and membership.voters.get(peer) == hello.disk_id:
            target = self.observer.cluster.nodes[peer].disk
            if target.id != hello.disk_id:
                self.history.mistaken_disks.add(target)
            return
        is_included = message.prev_index < membership.index <= message.entries[-1].index
        if is_included and message.commit_index < membership.index:
            self.fail("learner gets an uncommitted list", f"sends {membership.index} to {peer}")
        last_index = message.entries[-1].index
        if message.commit_index < min(last_index, self.observer.tenure.noop_index):
            self.fail("learner is ahead of the voters", f"sends {last_index} to {peer}")

    def after_alive(self, packet: Packet) -> None:
        """Check that an `Alive` stands for no reply, where the follower's disk matters."""
        tenure, sequence = self.observer.tenure, packet.message.sequence
        if tenure is None or not sequence or tenure.replied.get(packet.disk_id, 0) >= sequence:
            return
        membership = self.wal.membership
        if membership.config.get(packet.sender) and self.core.all_replied(sequence - 1):
            self.fail("Alive counts as a reply", f"believes that all have replied to {sequence}")
        horizon = self.process.node.now - TIMING.check_quorum_s
        current = {self.disk.id, *(hello.disk_id for hello in self.observer.hellos.values())}
        heard = {disk_id for disk_id, at in tenure.heard_at.items() if at > horizon} & current
        replied = {disk_id for disk_id, number in tenure.replied.items() if number >= sequence}
        for leaver in sorted(membership.voters.keys() - {self.id}):
            config = membership.config.without(leaver)
            rest = Membership(0, config, config.voters())
            is_live = rest.is_majority({self.disk.id, *heard})
            is_proven = rest.is_majority({self.disk.id, *replied})
            if is_live and not is_proven and not self.core.awaits_replies(config, sequence - 1):
                self.fail("Alive counts as a reply", f"would remove {leaver} at once")
