"""The decision whether this node is fit to serve; `/readyz` and all three protocols act on it.

An unfit node still serves `local` reads. It makes its clients connect again, so that they, or
their load balancer, choose another node.
"""

from __future__ import annotations

import logging
import math
from typing import Final, Literal, TypeAlias

from cute_logger.replication.api.status import Status

logger = logging.getLogger(__name__)

Unfit: TypeAlias = Literal["not_a_member", "stalled", "no_leader", "lagging"]

ELECTIONS: Final = 4
"""Number of election timeouts, of at least a second each, after which a node counts as cut off."""
GRACE_S: Final = 2.0
"""Time for which an unfit node serves a new subscription or connection.

A client without a better node still gets this one's records, and does not reconnect in a loop.
"""


class Fitness:
    """The verdict of the last `update`, which the server calls several times a second."""

    def __init__(self) -> None:
        self.unfit: Unfit | None = None
        """The reason for clients to leave this node, or None."""
        self.is_cut_off = False
        """Whether the node has had no leader for longer than an election takes.

        A permanent learner is fit even so: a second site serves while its link is down.
        """
        self.leaderless_checks = 0
        """Number of updates that have found no leader."""
        self._leaderless_since = math.inf
        self._was_started = False

    def update(self, status: Status, election_timeout_s: float, now: float) -> None:
        is_led = status.leader_id is not None
        if not is_led:
            self.leaderless_checks += 1
        self._leaderless_since = math.inf if is_led else min(self._leaderless_since, now)
        self.is_cut_off = now - self._leaderless_since >= ELECTIONS * max(1.0, election_timeout_s)
        before, self.unfit = self.unfit, self._why_unfit(status)
        if self.unfit != before and self.unfit is not None and status.is_started:
            ends_catch_up = self.unfit == "lagging" and not self._was_started
            level = logging.INFO if ends_catch_up else logging.WARNING
            logger.log(level, "sending clients to other nodes", extra={"reason": self.unfit})
        self._was_started = status.is_started

    def _why_unfit(self, status: Status) -> Unfit | None:
        if status.is_fenced:
            return None  # it refuses every request, and names its successor
        if self.is_cut_off and not status.is_standing_copy:
            return _own_fault(status) or "no_leader"
        return _own_fault(status)

    def ends_subscription(self, consistency: str) -> bool:
        """Return whether HTTP subscriptions of this consistency level have to end.

        Without a leader, `local` ones stay: the majority may be lost, and no other node better.
        They also stay on a lagging node, which still gets records: not every client resumes.
        """
        if self.unfit in ("no_leader", "lagging"):
            return consistency != "local"
        return self.unfit is not None

    @property
    def ends_framed_subscriptions(self) -> bool:
        """True if Python's tails have to leave; they resume at another node by themselves."""
        return self.unfit not in (None, "no_leader")


def _own_fault(status: Status) -> Unfit | None:
    """Return the reason why this node lacks new records that others have, or None."""
    if not status.is_member:
        return "not_a_member"
    if status.is_stalled:
        return "stalled"
    return "lagging" if status.is_lagging else None


def why_not_ready(status: Status) -> str | None:
    """Return the reason why this node should get no new clients, or None."""
    if status.fenced_by is not None:
        return "fenced"
    if status.is_repairing and not status.ready:
        return "repairing"
    if fault := _own_fault(status):
        return fault
    if status.leader_id is None:
        return "founding" if status.is_bootstrapping else "no_leader"
    if not status.ready:
        return "catching_up"
    if not status.has_base_level:
        return "feature_level"  # a leader of the previous release may never raise it
    return "awaiting_voters" if status.awaits_voters else None
