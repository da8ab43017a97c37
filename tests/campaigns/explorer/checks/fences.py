"""A fenced node: its cluster was replaced, so it takes part in nothing."""

from __future__ import annotations

from cute_logger.replication.raft import messages as wire
from cute_logger.storage.wal.wal import Entry

from ..disk import Change
from .part import Checks

EARLIER_PROMISES = (wire.AppendReply, wire.Vote, wire.VoteRequest)
"""The messages that may still leave after an fsync, because they are from before the fence."""
HARMLESS = (wire.Report, wire.ReadIndexRequest, wire.ReadIndexReply)
"""`reads.py` checks that the last two carry no term and no index."""


class FenceChecks(Checks):
    def on_send(self, message: wire.Message) -> None:
        is_earlier = isinstance(message, EARLIER_PROMISES) and self.observer.incoming is None
        if not is_earlier and not isinstance(message, HARMLESS):
            self.fail("fence does not hold", f"sends {message}")

    def before_write(self, change: Change) -> None:
        # A leader accepts proposals until its next tick, and never commits them.
        if not (isinstance(change, Entry) and self.core.is_leader and not self.observer.incoming):
            self.fail("fence does not hold", f"writes {change}")

    def after_tick(self) -> None:
        fence = self.process.members.fenced_by
        self.observer.cluster.counts["fenced ticks"] += 1
        is_replaced = self.history is not self.observer.cluster.histories[-1]
        if not is_replaced or fence.new_cluster_id in self.disk.overruled:
            self.fail("fence without a reason", f"is fenced by {fence}")
        if self.core.is_leader or self.core.synced:
            self.fail("fence does not hold", "still leads or serves")
