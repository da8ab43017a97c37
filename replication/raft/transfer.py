"""Leadership transfer (Ongaro's thesis, section 3.10), and the choice of a successor."""

from __future__ import annotations

from collections.abc import Collection

from ...common.health.leadership import Voter, may_succeed, successor_rank
from ..runtime import clock
from .context import RaftContext
from .messages import TimeoutNow
from .progress import Tracker
from .upstream import Peer


class LeadershipTransfer:
    """A leader's attempts to make a follower its successor, one at a time."""

    def __init__(self, context: RaftContext, tracker: Tracker) -> None:
        self._context = context
        self._roster = context.roster
        self._tracker = tracker
        self.target: Peer | None = None
        """The successor, during an attempt. Proposals stop meanwhile, so that it can catch up."""
        self.is_sent = False
        """True once the target has been asked to start an election."""
        self._until = 0.0

    def begin(self, peer: str | None, extra_s: float) -> bool:
        """Begin an attempt with `peer`, else with the best follower; False if there is none."""
        reachable = self._roster.counted & self._roster.connected
        candidates = [node for node in reachable if peer in (None, node.id)]
        if not candidates:
            return False
        self._until = clock.now() + self._context.timing.election_timeout_s_max + extra_s
        self.target = max(candidates, key=self._preference)
        self.is_sent = False
        return True

    def advance(self) -> None:
        """Send `TimeoutNow` once the target has the whole log; give up at the deadline."""
        assert self.target is not None
        if clock.now() > self._until:
            self.cancel()
            return
        acked = self._tracker.progress[self.target].acked
        if not self.is_sent and acked == self._context.journal.last_index:
            self.is_sent = True
            self._context.gate.post(self.target.id, TimeoutNow(self._context.raft.term))

    def cancel(self) -> None:
        self.target = None
        self.is_sent = False

    # ---- the choice of a successor

    def successor(self, among: Collection[str] | None = None) -> str | None:
        """Return the id of the best follower to take over leadership now, or None.

        The follower must be a connected voter that is caught up, and `may_lead`.
        """
        candidates = self._roster.counted & self._roster.connected
        if among is not None:
            candidates = {node for node in candidates if node.id in among}
        fit = [node for node in candidates if self.may_lead(node.id) and self._keeps_up(node)]
        return max(fit, key=self._preference).id if fit else None

    def may_lead(self, peer: str) -> bool:
        """Return whether this leader may hand over to a follower of its own accord."""
        return may_succeed(
            self._as_voter(self._roster.peers[peer]), is_leader_short=self._context.disk.is_short
        )

    def _keeps_up(self, node: Peer) -> bool:
        if self._tracker.is_caught_up(node.id):
            return True
        # Behind a slow link, much is in flight to every follower.
        commit = self._context.raft.commit_index
        return commit > 0 and self._tracker.progress[node].acked >= commit

    def _preference(self, node: Peer) -> tuple[tuple[bool, ...], bool, int, str]:
        is_fast = node.id not in self._context.slow_peers and self._tracker.is_caught_up(node.id)
        return (
            successor_rank(self._as_voter(node)),
            is_fast,
            self._tracker.progress[node].acked,
            node.id,
        )

    def _as_voter(self, node: Peer) -> Voter:
        member = self._context.members.newest.get(node.id)
        progress = self._tracker.progress[node]
        return Voter(
            node.id,
            progress.is_short,
            progress.is_full,
            is_drained=member is not None and member.is_drained,
            is_electable=node.id not in self._context.unelectable_peers,
        )
