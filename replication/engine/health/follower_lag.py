"""Replication lag of each member: what would be lost if only that member were left.

Every node records when entries were committed and how far the others have replicated, so that a new
leader can report the lag of a member that has been unreachable since before its election. A node
that was down meanwhile learns both from the leader's reports.
"""

from __future__ import annotations

from bisect import bisect_right
from operator import attrgetter
from typing import NamedTuple

from ...raft.core import RaftCore
from ...raft.messages import Behind, Reach
from ...runtime import clock

MARKS_MAX = 4096
"""Number of commit time samples (`CommitSample`) at which they are thinned out.

About half as many remain for a year of history.
"""
PRECISION = 0.01
"""Maximum relative error that thinning the samples adds to a member's lag in time."""
LATE_S = 1.0
"""Seconds by which a local commit time must exceed the leader's before it is corrected."""


class CommitSample(NamedTuple):
    """A sample of when the entries from `first_index` up to the next sample were committed."""

    first_index: int
    at: float
    bytes_before: int


class FollowerLag:
    def __init__(self, core: RaftCore) -> None:
        self.fetched_bytes: int | None = None
        """Bytes of a snapshot that this node has fetched so far; None if it fetches none."""
        self.own: Behind | None = None
        """This node's own lag, by the newest report of a leader."""
        self._core = core
        self._marks: list[CommitSample] = []
        self._commit = core.applied_index()
        """Raft index up to which commit times have been sampled."""
        self._bytes = core.applied_bytes
        """The Raft core's `applied_bytes` at index `_commit`."""
        self._has: dict[str, int] = {}
        """Raft index up to which each peer was last known to have the log."""

    def poll(self, now: float) -> None:
        """Record the entries that were committed and applied since the last call."""
        core = self._core
        if core.applied_bytes > self._bytes:
            self._marks.append(CommitSample(self._commit + 1, now, self._bytes))
            self._commit, self._bytes = core.applied_index(), core.applied_bytes
            if len(self._marks) >= MARKS_MAX:
                self._marks = _thin_samples(self._marks, now)

    def lag_of(self, peer: str) -> Behind | None:
        """Return the replication lag of `peer`; None if unknown, or if this node is not the leader.

        If the peer is further behind than the oldest commit time sample, the values are lower
        bounds.
        """
        core = self._core
        has = core.match_index(peer) or self._has.get(peer)
        if has is None or not core.is_leader or peer == core.node_id:
            return None
        in_log = core.journal.bytes_between(has, core.commit_index())
        if has >= self._commit or not self._marks:
            return Behind(has, 0, in_log)
        mark = self._marks[max(self._samples_until(has + 1) - 1, 0)]
        is_in_log = has >= core.journal.base_index
        size = in_log if is_in_log else max(in_log, self._bytes - mark.bytes_before)
        return Behind(has, int((clock.now() - mark.at) * 1000), size)

    def own_progress(self) -> Reach:
        """Return the replication progress that this node sends in its health report."""
        core = self._core
        found = {member.id: self.lag_of(member.id) for member in core.members.newest.members}
        behind = {peer: each for peer, each in found.items() if each is not None}
        self._has |= {peer: each.has_index for peer, each in behind.items()}
        has = min(core.commit_index(), core.journal.wal.durable_index)
        return Reach(has, self.fetched_bytes, behind, core.applied_index())

    def record_progress(self, peer: str, reach: Reach) -> None:
        """Process the replication progress in a peer's report."""
        core = self._core
        self._has[peer] = reach.has_index
        self.own = reach.behind.get(core.node_id, self.own)
        for node, behind in reach.behind.items():
            if core.members.newest.get(node) is None:
                continue
            self._has[node] = behind.has_index
            # Before this node has caught up, its count of bytes lacks what the leader's has.
            if behind.has_index < self._commit and behind.ms and core.synced:
                at = clock.now() - behind.ms / 1000
                self._backdate(CommitSample(behind.has_index + 1, at, self._bytes - behind.bytes))

    def _samples_until(self, index: int) -> int:
        """Return the number of commit time samples that begin at or before Raft index `index`."""
        return bisect_right(self._marks, index, key=attrgetter("first_index"))

    def _backdate(self, reported: CommitSample) -> None:
        """Adopt the leader's commit time for an entry, if this node has none or a later one."""
        count = self._samples_until(reported.first_index)
        if not count or self._marks[count - 1].at > reported.at + LATE_S:
            earlier = (mark._replace(at=min(mark.at, reported.at)) for mark in self._marks[:count])
            self._marks[:count] = [*earlier, reported]


def _thin_samples(marks: list[CommitSample], now: float) -> list[CommitSample]:
    """Drop the commit time samples that are close to their predecessor, relative to their age."""
    kept = marks[:1]
    for mark in marks[1:]:
        if mark.at - kept[-1].at > PRECISION * (now - mark.at):
            kept.append(mark)
    return kept
