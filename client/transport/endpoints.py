"""The facts that a client has about the nodes. No I/O: the time comes in as an argument.

`selection.py` chooses nodes by these facts, and `client/DESIGN.md` defines a node's states.

- A URL that was given stays forever: nodes may advertise addresses this client cannot reach.
- A URL that was learnt from `/v1/cluster` is used while the cluster lists it, unless tokens or
  records would go there in the clear against the user's wish (`schemes.py`).
- A URL is known without its password, so that no message or log line can contain that.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, KeysView, Sequence
from copy import deepcopy
from typing import Literal, TypeAlias, get_args

import msgspec

from ..errors import NoLeader
from ..parameters.arguments import checked_choice, checked_items
from .links.schemes import AdvertisedUrls
from .links.urls import base_url, split_urls, without_password

ReadFrom: TypeAlias = Literal["followers", "leader"]

AVOID_S_FIRST = 1.0
AVOID_S_MAX = 30.0
LEARN_S = 30.0
"""Interval at which a client in use refreshes the list of members."""
LEARN_S_AFTER_FAILURE = 5.0
"""Interval of that refresh after a node failed, or an unknown one was named as the leader."""
FAR_S = 0.01
"""Latency margin: a node counts as far if its fastest probe took longer than twice the nearest
node's plus this many seconds.
"""
BEHIND_MS = 2_000
"""Replication lag (age of the oldest missing entry) at which a node counts as catching up."""
PROBES_NEEDED = 3
"""Number of probes required before a node can count as far, and number of probe durations kept."""
RECHECK_S = 5.0
"""With `read_from`, the interval of probes of a follower, and the longest for a failed node."""
RECHECK_UNFIT_S = 1.0
"""With `read_from`, the interval of probes of a node that responds, but is not fit for reads."""
PAGE_LAG_S = 0.5
"""Time after a commit within which a node's pushed pages must include it, with `read_from`."""


class Endpoint(msgspec.Struct):
    """The facts about one URL. Only `Endpoints` changes them."""

    url: str
    given: bool
    is_unavailable: bool
    """True if the node has failed, or was learnt and has not responded yet."""
    next_probe_at: float = 0.0
    """Time of the next probe, if the node is unavailable."""
    failures: int = 0
    has_responded: bool = False
    knows_no_leader: bool = False
    """True if the node knew no leader when last asked: it may have been removed, and be stale."""
    unfit: str | None = None
    """The reason for clients to leave the node, if it gave one when last asked."""
    is_catching_up: bool = False
    """True if the node was catching up when last probed."""
    is_cut_off: bool = False
    """True for a learner with `keep_readers` that receives nothing from a reachable leader."""
    is_direct: bool = False
    """True if the node has seen this client's own TCP port, so that no proxy is between them."""
    is_probed: bool = False
    """True once a first probe has been sent."""
    probes_s: tuple[float, ...] = ()
    """Durations of the latest successful probes."""
    probed_at: float = float("-inf")
    node_id: str | None = None
    """Id of the node that responded to the last probe."""
    is_drained: bool = False
    applied_index: int = 0
    """A Raft index that the node is known to have applied."""
    expected_index: int = 0
    """A Raft index that was committed by `expected_since`, and that pushed pages should reach."""
    expected_since: float = 0.0
    is_excluded_from_reads: bool = False
    """True if the node has failed or lagged, and no probe has shown since that it keeps up."""
    excluded_until: float = float("-inf")
    exclusion_s: float = 0.0
    """Least duration of the latest exclusion from reads."""

    @property
    def latency_s(self) -> float:
        """Duration of the fastest recent probe."""
        return min(self.probes_s, default=float("inf"))

    @property
    def is_unconfirmed(self) -> bool:
        """True if the URL was learnt from the cluster, and has never responded."""
        return not (self.given or self.has_responded)

    @property
    def is_fit(self) -> bool:
        """True if nothing is known that would delay a read there, or make it stale."""
        return not (
            self.is_unavailable
            or self.is_excluded_from_reads
            or self.is_catching_up
            or self.staleness
        )

    @property
    def staleness(self) -> int:
        """A rank: 2 if the node is removed or stalled, 1 if no leader supplies it, else 0."""
        if self.unfit not in (None, "no_leader"):
            return 2
        return int(self.knows_no_leader or self.is_cut_off)


class Probe(msgspec.Struct, frozen=True):
    """The result of a probe to which a node has responded."""

    latency_s: float
    node_id: str | None = None
    """None if the response was not a view of the cluster; the other fields are then unknown."""
    applied_index: int = 0
    behind_ms: int = 0
    knows_no_leader: bool = False
    is_drained: bool = False
    has_caught_up: bool = False
    """True if the node was excluded from reads, and has shown that it keeps up again."""


class Endpoints:
    """The known nodes with their health and distance, and the last known leader and term.

    Others read its attributes, and assign to none. A list of members is never replaced by one from
    a lower Raft index, until `forget_cluster`.
    """

    def __init__(
        self,
        urls: Sequence[str] | str,
        scheme: str = "http",
        read_from: ReadFrom | None = None,
        *,
        has_token: bool = False,
    ) -> None:
        """Take base URLs, or comma-separated lists like CUTE_SERVER; HOST:PORT gets `scheme`.

        Raises TypeError or ValueError for anything else, and if there is no URL.
        """
        if read_from is not None:
            checked_choice("read_from", read_from, get_args(ReadFrom))
        self.read_from = read_from
        written = [url for text in checked_items("urls", urls, str) for url in split_urls(text)]
        given = [base_url(url, scheme) for url in written]
        if not given:
            raise ValueError("urls: expected the base URL of at least one node")
        self._given = {without_password(url): url for url in given}
        """The URLs as the user gave them, keyed by the same URL without credentials."""
        self.by_url = {url: Endpoint(url, given=True, is_unavailable=False) for url in self._given}
        self._advertised = AdvertisedUrls(written, scheme, has_token=has_token)
        self.members: dict[str, str] = {}
        """The members' base URLs by their ids."""
        self._members_index = 0
        """Applied Raft index of the node that supplied the current list of members."""
        self.leader_id: str | None = None
        self.preferred: str | None = None
        """The URL that responded last, unless it has failed or refused since."""
        self.term = 0
        """The newest Raft term with a known leader; 0 before the first."""
        self._learnt_at = float("-inf")
        self._needs_refresh = False
        """True if a node has failed or declined a request since the member list was last refreshed.
        """
        self.far: set[str] = set()
        self._refreshes = 0
        """Number of member list refreshes so far, used to choose the node to ask in round-robin
        order.
        """

    @property
    def urls(self) -> list[str]:
        return list(self.by_url)

    def has_applied(self, url: str, index: int) -> bool:
        """Return whether the node at `url` is known to have applied this Raft index."""
        endpoint = self.by_url.get(url)
        return endpoint is not None and endpoint.applied_index >= index

    def record_applied(self, url: str, index: int) -> None:
        if endpoint := self.by_url.get(url):
            endpoint.applied_index = index

    def record_page(self, url: str, index: int, session_token: int, now: float) -> None:
        """Note the applied index in a page that has just arrived; exclude a node that lags."""
        endpoint = self.by_url.get(url)
        if self.read_from is None or endpoint is None:
            return
        if index >= endpoint.expected_index:
            applied = [node.applied_index for node in self.by_url.values()]
            endpoint.expected_index = max(session_token, *applied)
            endpoint.expected_since = now
        elif now - endpoint.expected_since >= PAGE_LAG_S:
            self.exclude_from_reads(url, now)

    def is_excluded_from_reads(self, url: str) -> bool:
        endpoint = self.by_url.get(url)
        return endpoint is not None and endpoint.is_excluded_from_reads

    def exclude_from_reads(self, url: str, now: float) -> None:
        """With `read_from`, keep reads from the node until it has caught up, and for at least 1 s.

        That time doubles, up to 30 s, whenever the node is excluded again within 30 s.
        """
        endpoint = self.by_url.get(url)
        if self.read_from is None or endpoint is None or endpoint.is_excluded_from_reads:
            return
        is_repeated = now < endpoint.excluded_until + AVOID_S_MAX
        doubled_s = min(AVOID_S_MAX, 2 * endpoint.exclusion_s)
        endpoint.exclusion_s = doubled_s if is_repeated else AVOID_S_FIRST
        endpoint.excluded_until = now + endpoint.exclusion_s
        endpoint.is_excluded_from_reads = True

    def copy_from(self, other: Endpoints) -> None:
        """Replace this object's state with a copy of `other`'s."""
        vars(self).update(deepcopy(vars(other)))

    def is_configured(self, url: str) -> bool:
        """Return whether the user gave this URL; a learnt one may now belong to another server."""
        return url in self._given

    @property
    def configured_urls(self) -> KeysView[str]:
        return self._given.keys()

    def with_password(self, url: str) -> str:
        """Return `url` with the password for a proxy, if the user gave one."""
        return self._given.get(url, url)

    def forget_cluster(self) -> None:
        """Forget members, leader and term, because the cluster was replaced or restored."""
        self.members = {}
        self._members_index = 0
        self.leader_id = None
        self.term = 0
        self._learnt_at = float("-inf")
        for endpoint in [*self.by_url.values()]:
            endpoint.applied_index = endpoint.expected_index = 0

    @property
    def leader_url(self) -> str | None:
        return self.members.get(self.leader_id or "")

    def may_lead(self, url: str) -> bool:
        """Return whether the node at `url` is the known leader, or no leader is known."""
        return self.leader_url in (None, url)

    @property
    def reachable_leader(self) -> str | None:
        """The leader's URL, if it is known and not unavailable."""
        leader = self.by_url.get(self.leader_url or "")
        return None if leader is None or leader.is_unavailable else leader.url

    def record_leader_hint(self, refusal: NoLeader) -> None:
        """Remember the leader's address, if the refusal names it."""
        leader, url = refusal.facts.get("leader"), refusal.facts.get("leader_http")
        if isinstance(leader, str) and isinstance(url, str):
            self.set_leader(leader, url)

    def set_leader(self, node: str, url: str) -> None:
        """Note that `node`, at `url`, is the leader."""
        self.leader_id = node
        try:
            known = self.members[node] = base_url(url)
        except ValueError:
            return
        self._add_endpoint(known)

    def _add_endpoint(self, url: str) -> None:
        if url not in self.by_url and self._advertised.allows(url):
            self.by_url[url] = Endpoint(url, given=False, is_unavailable=True)

    def record_response(self, url: str, leader: str | None, term: int = 0) -> None:
        """Note that the node at `url` responded, and named `leader` as the leader of `term`."""
        self.preferred = url
        self.leader_id = leader or None
        if leader and term > self.term:
            self.term = term
        if endpoint := self.by_url.get(url):
            endpoint.failures = 0
            endpoint.is_unavailable = False
            endpoint.has_responded = True
            endpoint.knows_no_leader = not leader

    def record_fitness(self, url: str, unfit: str | None) -> None:
        """Note the reason that the node at `url` gave for clients to leave it, or None."""
        if endpoint := self.by_url.get(url):
            endpoint.unfit = unfit
            endpoint.knows_no_leader |= unfit == "no_leader"

    def record_directness(self, url: str, *, is_direct: bool) -> None:
        if endpoint := self.by_url.get(url):
            endpoint.is_direct = is_direct

    def is_direct(self, url: str) -> bool:
        endpoint = self.by_url.get(url)
        return endpoint is not None and endpoint.is_direct

    def why_unfit(self, url: str) -> str | None:
        """Return the reason that the node at `url` last gave for clients to leave it, or None."""
        endpoint = self.by_url.get(url)
        return None if endpoint is None else endpoint.unfit

    def set_cut_off(self, urls: Collection[str]) -> None:
        """Note which learners receive nothing, although this client reaches the leader."""
        for endpoint in self.by_url.values():
            endpoint.is_cut_off = endpoint.url in urls

    def record_probe(self, url: str, probe: Probe, now: float) -> None:
        """Note that the node at `url` responded to a probe.

        That ends neither its unavailability nor its exclusion from reads before their time is over.
        """
        endpoint = self.by_url.get(url)
        if endpoint is None:
            return
        endpoint.has_responded = True
        endpoint.knows_no_leader = probe.knows_no_leader
        endpoint.is_catching_up = probe.behind_ms >= BEHIND_MS
        if now >= endpoint.next_probe_at:
            endpoint.failures = 0
            endpoint.is_unavailable = False
        if probe.has_caught_up and now >= endpoint.excluded_until:
            endpoint.is_excluded_from_reads = False
        if probe.node_id is not None:
            endpoint.node_id = probe.node_id
            endpoint.is_drained = probe.is_drained
            endpoint.applied_index = probe.applied_index
        endpoint.probes_s = (*endpoint.probes_s, probe.latency_s)[-PROBES_NEEDED:]
        self._find_distant_nodes()

    def _find_distant_nodes(self) -> None:
        self.far = far_urls(self.by_url.values())

    def record_probe_failure(self, url: str, now: float) -> None:
        """Extend the backoff of an unavailable node; other nodes are not affected."""
        endpoint = self.by_url.get(url)
        if endpoint is not None and endpoint.is_unavailable:
            self.record_failure(url, now)

    def record_refusal(self, url: str, now: float) -> None:
        """Note that the node at `url` is alive but cannot serve now: the next call asks another,
        and nodes that are unavailable are probed soon.
        """
        if self.preferred == url:
            self.preferred = None
        if declining := self.by_url.get(url):
            declining.probes_s = ()  # being near gives it no precedence until its next probe
            self._find_distant_nodes()
        self._needs_refresh = True
        for endpoint in self.by_url.values():
            endpoint.next_probe_at = min(endpoint.next_probe_at, now + AVOID_S_FIRST)

    def avoid_last_node(self, now: float) -> None:
        """Treat the node that responded last as failed, so that later calls go to other nodes."""
        if self.preferred is not None:
            self.record_failure(self.preferred, now)

    def record_failure(self, url: str, now: float) -> None:
        """Mark the node at `url` as unavailable: avoid it until a background probe succeeds.

        The probe is due after 1 s, doubling with each failure up to 30 s. Further failures before
        then are ignored, since they come from requests that were concurrent with the first.
        """
        if self.preferred == url:
            self.preferred = None
        self._needs_refresh = True
        self.exclude_from_reads(url, now)
        endpoint = self.by_url.get(url)
        if endpoint is not None and not (endpoint.is_unavailable and now < endpoint.next_probe_at):
            pause = min(AVOID_S_MAX, AVOID_S_FIRST * 2 ** min(endpoint.failures, 16))
            if self.read_from is not None and endpoint.has_responded:
                pause = min(pause, RECHECK_S)
            endpoint.failures += 1
            endpoint.is_unavailable = True
            endpoint.next_probe_at = now + pause

    def urls_to_probe(self, now: float) -> list[str]:
        """Return the URLs to probe now: unavailable ones whose pause is over, those whose distance
        is uncertain, and, if the list of members is due for a refresh, the lagging ones and one
        other.

        Nodes take turns with the refresh: a removed node does not know the members that came later.
        """
        known = self.by_url.values()
        due = [
            endpoint.url
            for endpoint in known
            if endpoint.is_unavailable and endpoint.next_probe_at <= now
        ]
        needs_refresh = self._needs_refresh or self.leader_id not in self.members
        if now >= self._learnt_at + (LEARN_S_AFTER_FAILURE if needs_refresh else LEARN_S):
            self._learnt_at = now
            self._needs_refresh = False
            due += [node.url for node in known if node.is_catching_up and not node.is_unavailable]
            usable = [endpoint.url for endpoint in known if not endpoint.is_unavailable]
            due += usable[self._refreshes % len(usable) :][:1] if usable else []
            self._refreshes += 1
        if len(known) > 1:
            unsure = [node for node in _slow_nodes(known) if len(node.probes_s) < PROBES_NEEDED]
            new = [node for node in known if not node.is_probed]
            due += [node.url for node in (*new, *unsure) if not node.is_unavailable]
            if self.read_from is not None:
                due += [node.url for node in known if self._needs_recheck(node, now)]
        for url in due:
            self.by_url[url].probed_at = now
            self.by_url[url].is_probed = True
        return list(dict.fromkeys(due))

    def _needs_recheck(self, endpoint: Endpoint, now: float) -> bool:
        """Return whether a probe is due that may change where `read_from` sends reads."""
        if endpoint.is_unavailable or now < endpoint.excluded_until:
            return False
        age_s = now - endpoint.probed_at
        if not endpoint.is_fit or endpoint.node_id is None:
            return age_s >= RECHECK_UNFIT_S
        is_follower = endpoint.node_id != self.leader_id
        return self.read_from == "followers" and is_follower and age_s >= RECHECK_S

    def learn(
        self,
        nodes: Iterable[tuple[str, str | None]],
        leader: str | None,
        term: int = 0,
        index: int = 0,
    ) -> None:
        """Update the leader and the member list from a `/v1/cluster` response, skipping invalid
        URLs.

        `index` is the responding node's applied Raft index. A removed or lagging node may list
        outdated members, so a list obtained at a higher index is kept.
        """
        if leader and term >= self.term:
            self.leader_id, self.term = leader, term
        if index < self._members_index:
            return
        self._members_index = index
        before, self.members = self.members, {}
        for node, url in nodes:
            try:
                self.members[node] = base_url(url or "")
            except ValueError:  # a node that has just started does not know its peers' URLs yet
                if node in before:
                    self.members[node] = before[node]
        listed = set(self.members.values())
        self.by_url = {
            url: endpoint
            for url, endpoint in self.by_url.items()
            if endpoint.given or url in listed
        }
        for url in sorted(listed):
            self._add_endpoint(url)


def _slow_nodes(endpoints: Iterable[Endpoint]) -> list[Endpoint]:
    """Return the nodes whose probes were all much slower than the nearest node's."""
    known = [node for node in endpoints if node.probes_s]
    near_s = [node.latency_s for node in known if not (node.is_unavailable or node.knows_no_leader)]
    nearest_s = min(near_s, default=float("inf"))
    return [node for node in known if is_far(node.latency_s, nearest_s)]


def is_far(latency_s: float, nearest_s: float) -> bool:
    return latency_s > 2 * nearest_s + FAR_S


def far_urls(endpoints: Iterable[Endpoint]) -> set[str]:
    """Return the URLs of the slow nodes that have been probed often enough to count as far."""
    return {node.url for node in _slow_nodes(endpoints) if len(node.probes_s) == PROBES_NEEDED}
