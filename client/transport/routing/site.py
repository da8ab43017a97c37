"""The rules that keep subscriptions at a nearby learner with `keep_readers`. No I/O.

Each subscription that leaves such a learner pulls its own copy of the records across the link that
the learner needs to catch up. `site_watch.py` gathers the facts, and acts on the choice.
"""

from __future__ import annotations

from math import inf

import msgspec

from ....common.health.status import ClusterInfo, NodeInfo, member_of
from ..endpoints import BEHIND_MS, Endpoints, is_far

LEAVE_S = 3.0
"""Time for which a client must reach the leader before it leaves a learner that receives nothing.
After an outage, the learner may need that much longer to reconnect.
"""
LEADER_SILENT_MS = 2_000
"""Time without a heartbeat after which a voter is no way to the leader."""
AVOID_S = 5.0
"""Time for which a learner that has failed a request gets no subscriptions."""


class Learner(msgspec.Struct):
    """A learner with `keep_readers`, as the latest probes have shown it."""

    url: str
    node: NodeInfo
    applied_index: int = 0
    responds: bool = True
    has_view: bool = True
    """False if it refuses probes, as it does while it cannot check tokens."""
    was_not_ready: bool = False
    """True after such a refusal, until a report shows whether a catch-up is its cause."""
    avoided_until: float = -inf
    cut_off_since: float = inf
    """Time since which it has received nothing, while this client has reached the leader."""

    @property
    def is_behind(self) -> bool:
        return (self.node.behind_ms or 0) >= BEHIND_MS

    def record_report(self, node: NodeInfo, now: float) -> None:
        if self.was_not_ready and node.has_caught_up:
            self.avoided_until = now + AVOID_S
        self.was_not_ready = False
        self.node = node
        if node.is_receiving:
            self.cut_off_since = inf

    def is_cut_off(self, now: float) -> bool:
        return now - self.cut_off_since >= LEAVE_S

    def must_catch_up(self, index: int) -> bool:
        """Return whether a read that needs `index` must wait for longer than a node waits."""
        if not self.node.is_receiving:
            return False
        if self.was_not_ready or not self.node.has_caught_up:
            return True
        return self.is_behind and self.applied_index < index


class Site:
    """The learners that keep readers, and the distances that show which of them is nearby."""

    def __init__(self, endpoints: Endpoints) -> None:
        self._endpoints = endpoints
        self.learners: dict[str, Learner] = {}
        self._voters: set[str] = set()
        """URLs at which a voter has responded."""
        self._fastest_s: dict[str, float] = {}
        """Duration of each URL's fastest probe ever: outages and queues change no distance."""

    def record_view(self, url: str, view: ClusterInfo | None, latency_s: float, now: float) -> None:
        """Note the response to a probe; `view` is None if that was a refusal."""
        own = None if view is None else member_of(view, view.node)
        if view is None or own is None:
            if learner := self.learners.get(url):
                learner.responds = True
                learner.has_view = False
            return
        self._fastest_s[url] = min(latency_s, self._fastest_s.get(url, inf))
        self._voters.discard(url)
        if own.keeps_readers:
            learner = self.learners.setdefault(url, Learner(url, own))
            learner.record_report(own, now)
            learner.applied_index = view.applied_index
            learner.responds = learner.has_view = True
        else:
            self.learners.pop(url, None)
        if own.role == "voter":
            self._voters.add(url)
        if reaches_leader(view):
            self._record_voter_view(view, now)
        for gone in self._fastest_s.keys() - self._endpoints.by_url.keys():
            del self._fastest_s[gone]
            self._voters.discard(gone)
            self.learners.pop(gone, None)

    def _record_voter_view(self, view: ClusterInfo, now: float) -> None:
        for learner in [*self.learners.values()]:
            reported = member_of(view, learner.node.id)
            if reported is None:
                del self.learners[learner.url]
                continue
            if not learner.has_view:
                learner.record_report(reported, now)
            if not learner.node.is_receiving:
                learner.cut_off_since = min(learner.cut_off_since, now)

    def record_silence(self, url: str) -> None:
        if learner := self.learners.get(url):
            learner.responds = False

    def record_no_leader(self) -> None:
        """Note that this client cannot reach the leader either."""
        for learner in self.learners.values():
            learner.cut_off_since = inf

    def record_not_ready(self, url: str) -> None:
        if learner := self.learners.get(url):
            learner.was_not_ready = True

    def avoid(self, url: str, now: float) -> None:
        if learner := self.learners.get(url):
            learner.avoided_until = now + AVOID_S

    def near_learners(self) -> list[Learner]:
        """Return the learners that are not markedly further away than any other node."""
        nearest_s = min(self._fastest_s.values(), default=inf)
        learners = self.learners.values()
        return [each for each in learners if not is_far(self._fastest_s[each.url], nearest_s)]

    def choose(self, now: float) -> Learner | None:
        """Return the learner that keeps this client's subscriptions, if there is one."""
        usable = [each for each in self.near_learners() if self._is_usable(each, now)]
        return min(usable, key=lambda learner: not learner.node.is_receiving, default=None)

    def _is_usable(self, learner: Learner, now: float) -> bool:
        if not learner.responds or now < learner.avoided_until or learner.is_cut_off(now):
            return False
        return learner.url not in self._endpoints.far and self._is_at_own_site(learner)

    def _is_at_own_site(self, learner: Learner) -> bool:
        """Return whether the user has named the learner first, or all voters are far."""
        if learner.url == next(iter(self._endpoints.configured_urls)):
            return True
        own_s = self._fastest_s[learner.url]
        return all(is_far(self._fastest_s[url], own_s) for url in self._voters)


def reaches_leader(view: ClusterInfo) -> bool:
    """Return whether the view is that of the leader, or of a voter that hears it."""
    own = member_of(view, view.node)
    leader = member_of(view, view.leader)
    if own is None or leader is None or own.role != "voter":
        return False
    return (leader.last_seen_ms or 0) < LEADER_SILENT_MS
