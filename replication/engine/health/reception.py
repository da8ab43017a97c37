"""Whether a learner keeps its site's readers, and whether the leader's data reaches it."""

from __future__ import annotations

from ...raft.core import RaftCore
from ...runtime import clock
from .follower_lag import FollowerLag

SILENT_S = 3.0
"""Time without a byte from a leader after which a learner receives nothing."""
STUCK_S = 10.0
"""Time for which a learner that lacks entries may hear its leader without making progress."""
_LONG_MESSAGE_S = 0.5
_PAUSE_S = 0.7
"""Longest pause between the parts of one message. It is below the interval of members' reports."""


class Reception:
    """The two facts by which clients and the leader decide whether readers stay at a learner."""

    def __init__(self, core: RaftCore, lag: FollowerLag) -> None:
        self._core = core
        self._lag = lag
        self._heard_at = float("-inf")
        self._progress: tuple[int, int | None] = (0, None)
        """The applied Raft index, and the fetched bytes of a snapshot."""
        self._stuck_since: float | None = None
        self._parts: tuple[str, float, float] = ("", 0.0, 0.0)
        """The sender of the latest incomplete message, and the times of its first and last part."""

    @property
    def keeps_readers(self) -> bool:
        """True for a permanent learner with the setting, unless it is drained or fenced."""
        core = self._core
        if not core.timing.keeps_readers or core.members.fenced_by is not None:
            return False
        me = core.members.newest.get(core.node_id)
        return me is not None and not (me.is_voter or me.becomes_voter or me.is_drained)

    @property
    def is_receiving(self) -> bool | None:
        """True if the learner hears a leader, and gets what it lacks; None unless `keeps_readers`.

        Heartbeats alone are not enough: they also reach a node whose disk is full or hangs.
        """
        if not self.keeps_readers:
            return None
        now = clock.now()
        is_stuck = self._stuck_since is not None and now - self._stuck_since >= STUCK_S
        return now - self._heard_at < SILENT_S and not is_stuck

    def on_still_receiving(self, peer: str) -> None:
        """Count a long message as the leader's.

        After a restart or a reconnection, Raft hears the leader only once its first message is
        complete. Readers that left meanwhile would take the link from that message.
        """
        if not self._core.timing.keeps_readers:
            return
        now = clock.now()
        sender, first_at, last_at = self._parts
        if sender != peer or now - last_at > _PAUSE_S:
            first_at = now
        self._parts = peer, first_at, now
        if now - first_at >= _LONG_MESSAGE_S:
            self._heard_at = now

    def poll(self, now: float) -> None:
        core = self._core
        if not core.timing.keeps_readers:
            return
        leader = core.leader_id()
        seen_s = None if leader is None or core.is_leader else core.last_seen_s(leader)
        if seen_s is None or seen_s >= SILENT_S:
            self._stuck_since = None
            return
        self._heard_at = max(self._heard_at, now - seen_s)
        progress = core.applied_index(), self._lag.fetched_bytes
        is_message_arriving = core.silence_s() - seen_s >= _LONG_MESSAGE_S
        if progress != self._progress or is_message_arriving or not self._lacks_entries():
            self._stuck_since = None
        elif self._stuck_since is None:
            self._stuck_since = now
        self._progress = progress

    def _lacks_entries(self) -> bool:
        is_behind = self._lag.own is not None and self._lag.own.ms > 0
        return is_behind or self._core.applied_index() < self._core.commit_index()
