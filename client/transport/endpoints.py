"""The nodes a client knows, and which to ask next. Pure: the time comes in as an argument.

- A URL that was given stays forever: nodes may advertise addresses this client cannot reach.
- A URL that was learnt from `/v1/cluster` is used while the cluster lists it. A client that was
  given only https URLs uses no http one: tokens and records would go in the clear.
- A URL is known without its password, so that no message or log line can contain that.
- A node that failed is set aside, and so is one that has not been contacted yet. No call waits for
  it while there are others: it is probed in the background, and comes back when it responds.
- No call waits for a learnt URL that has never responded, even if all others have failed: a
  firewall may drop its packets. Only probes go there, and as a last resort appends to the leader.
- Probes also measure distance. A request that any node can serve goes to a far node only if no near
  one is usable. A node is far once several probes were slow: a single slow response may be due to
  load. A node that is catching up comes last however near it is: its reads are stale, or wait.
- With `read_from`, reads go first to the leader, or in rotation to the nearest fit followers. A
  node that has delayed a read is suspended: it gets no more until a probe shows that it keeps up.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, KeysView, Sequence
from copy import deepcopy
from dataclasses import dataclass
from typing import Literal, TypeAlias, get_args
from urllib.parse import urlsplit

from ..arguments import checked_choice, checked_items
from ..errors import NoLeader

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
_PASSWORD = re.compile(r"://[^/:,@]*:(?!\d+,)[^/@]*@")
"""The credentials in a URL; digits before a comma are a port."""


@dataclass(slots=True)
class _Endpoint:
    url: str
    given: bool
    is_aside: bool
    ask_at: float = 0.0
    """Time of the next probe, if the node is set aside (avoided until it responds again)."""
    failures: int = 0
    has_responded: bool = False
    is_lonely: bool = False
    """True if the node knew no leader when last asked: it may have been removed, and be stale."""
    unfit: str | None = None
    """The reason for clients to leave the node, if it gave one when last asked."""
    is_behind: bool = False
    """True if the node was catching up when last probed."""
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
    is_suspended: bool = False
    """True if the node has failed or lagged, and no probe has shown since that it keeps up."""
    suspended_until: float = float("-inf")
    suspension_s: float = 0.0
    """Least duration of the latest suspension."""

    @property
    def latency_s(self) -> float:
        """Duration of the fastest recent probe."""
        return min(self.probes_s, default=float("inf"))

    @property
    def is_fit(self) -> bool:
        """True if nothing is known that would delay a read there, or make it stale."""
        return not (self.is_aside or self.is_suspended or self.is_behind or self.staleness)

    @property
    def staleness(self) -> int:
        """A rank: 2 if the node is removed or stalled, 1 if it has no leader, else 0."""
        if self.unfit not in (None, "no_leader"):
            return 2
        return int(self.is_lonely)


class Endpoints:
    """The known nodes with their health and distance, and the last known leader and term.

    URLs that the user gave are never dropped, so `candidates` is never empty. A list of members is
    never replaced by one from a lower Raft index, until `forget_cluster`.
    """

    def __init__(
        self, urls: Sequence[str] | str, scheme: str = "http", read_from: ReadFrom | None = None
    ) -> None:
        """Take base URLs, or comma-separated lists like CUTE_SERVER; HOST:PORT gets `scheme`.

        Raises TypeError or ValueError for anything else, and if there is no URL.
        """
        if read_from is not None:
            checked_choice("read_from", read_from, get_args(ReadFrom))
        self.read_from = read_from
        texts = checked_items("urls", urls, str)
        given = [base_url(url, scheme) for text in texts for url in split_urls(text)]
        if not given:
            raise ValueError("urls: expected the base URL of at least one node")
        self._given = {without_password(url): url for url in given}
        """The URLs as the user gave them, keyed by the same URL without credentials."""
        self._endpoints = {url: _Endpoint(url, given=True, is_aside=False) for url in self._given}
        self._is_secret = all(url.startswith("https:") for url in given)
        self._url_of: dict[str, str] = {}
        """The members' base URLs by their ids."""
        self._members_index = 0
        """Applied Raft index of the node that supplied the current list of members."""
        self._leader: str | None = None
        self._preferred: str | None = None
        self._term = 0
        self._learnt_at = float("-inf")
        self._is_in_trouble = False
        """True if a node has failed or declined a request since the member list was last refreshed.
        """
        self._far: set[str] = set()
        self._turn = 0
        """Number of member list refreshes so far, used to choose the node to ask in round-robin
        order.
        """

    @property
    def urls(self) -> list[str]:
        return list(self._endpoints)

    @property
    def term(self) -> int:
        """The newest Raft term with a known leader; 0 before the first."""
        return self._term

    def candidates(self, *, leader_first: bool, turn: int | None = None) -> list[str]:
        """Return the URLs to ask or probe, best first: all that are not set aside, or else all.

        The order is: the leader if requested and known, fit nodes with a leader, nodes that keep
        up, near nodes, the node that responded last, members before unlisted nodes, then the order
        given. Among nodes that are set aside, the one whose probe is due soonest comes first.

        `turn` is given for a read under `read_from`. The node that the option selects then comes
        first; consecutive turns select each of the nearest fit followers.
        """
        first = self._leader_url if leader_first else None
        if turn is not None and (targets := self._read_targets()):
            first = targets[turn % len(targets)]
        members = self._url_of.values()

        def rank(endpoint: _Endpoint) -> tuple[float | bool, ...]:
            url = endpoint.url
            due = endpoint.ask_at if endpoint.is_aside else 0.0
            is_next_best = url in self._far, url != self._preferred, url not in members
            is_behind = endpoint.is_behind or endpoint.is_suspended
            return (due, url != first, endpoint.staleness, is_behind, *is_next_best)

        known = [*self._endpoints.values()]  # copied in one step: any thread may call this
        usable = [endpoint for endpoint in known if not endpoint.is_aside]
        return [endpoint.url for endpoint in sorted(usable or known, key=rank)]

    @property
    def current_node(self) -> str | None:
        """The node that responded last, if it is fit and near.

        It is then the first of `candidates` for a call that prefers no node, which saves sorting.
        """
        endpoint = self._endpoints.get(self._preferred or "")
        if endpoint is None or not endpoint.is_fit or endpoint.url in self._far:
            return None
        return endpoint.url if endpoint.has_responded else None

    def _read_targets(self) -> list[str]:
        """Return the URLs that `read_from` selects, one for each node; none if no node suits."""
        by_id: dict[str, _Endpoint] = {}
        for endpoint in [*self._endpoints.values()]:
            node = endpoint.node_id
            if node is None or endpoint.is_aside:
                continue
            # A node's own address replaces a given one, which may be a load balancer's.
            if node not in by_id or endpoint.url == self._url_of.get(node):
                by_id[node] = endpoint
        leader = by_id.pop(self._leader or "", None)
        if self.read_from == "followers":
            fit = [each for each in by_id.values() if each.is_fit and not each.is_drained]
            far = _far_urls(fit) if self._far else ()
            if fit:
                return [each.url for each in fit if each.url not in far]
        return [] if leader is None or leader.staleness else [leader.url]

    def is_misplaced(self, url: str, turn: int) -> bool:
        """Return whether `read_from` selects another node than the one at `url` for `turn`."""
        targets = self._read_targets()
        return bool(targets) and targets[turn % len(targets)] != url

    def has_other_fit_node(self, url: str) -> bool:
        return any(each.is_fit and each.url != url for each in self._endpoints.values())

    def has_applied(self, url: str, index: int) -> bool:
        """Return whether the node at `url` is known to have applied this Raft index."""
        endpoint = self._endpoints.get(url)
        return endpoint is not None and endpoint.applied_index >= index

    def record_applied(self, url: str, index: int) -> None:
        if endpoint := self._endpoints.get(url):
            endpoint.applied_index = index

    def record_page(self, url: str, index: int, session_token: int, now: float) -> None:
        """Note the applied index in a page that has just arrived; suspend a node that lags."""
        endpoint = self._endpoints.get(url)
        if self.read_from is None or endpoint is None:
            return
        if index >= endpoint.expected_index:
            applied = [each.applied_index for each in self._endpoints.values()]
            endpoint.expected_index = max(session_token, *applied)
            endpoint.expected_since = now
        elif now - endpoint.expected_since >= PAGE_LAG_S:
            self.suspend(url, now)

    def record_identity(self, url: str, node: str, *, is_drained: bool = False) -> None:
        """Note which node responded to a probe of `url`."""
        if endpoint := self._endpoints.get(url):
            endpoint.node_id = node
            endpoint.is_drained = is_drained

    def is_suspended(self, url: str) -> bool:
        endpoint = self._endpoints.get(url)
        return endpoint is not None and endpoint.is_suspended

    def suspend(self, url: str, now: float) -> None:
        """With `read_from`, keep reads from the node at `url` until `resume`, and for at least 1 s.

        That time doubles, up to 30 s, whenever the node is suspended again within 30 s.
        """
        endpoint = self._endpoints.get(url)
        if self.read_from is None or endpoint is None or endpoint.is_suspended:
            return
        is_repeated = now < endpoint.suspended_until + AVOID_S_MAX
        doubled_s = min(AVOID_S_MAX, 2 * endpoint.suspension_s)
        endpoint.suspension_s = doubled_s if is_repeated else AVOID_S_FIRST
        endpoint.suspended_until = now + endpoint.suspension_s
        endpoint.is_suspended = True

    def resume(self, url: str, now: float) -> None:
        """Note that the node at `url` keeps up, which ends a suspension whose time is over."""
        endpoint = self._endpoints.get(url)
        if endpoint is not None and now >= endpoint.suspended_until:
            endpoint.is_suspended = False

    def is_unconfirmed(self, url: str) -> bool:
        """Return whether `url` was learnt from the cluster, and has never responded."""
        endpoint = self._endpoints.get(url)
        return endpoint is not None and not (endpoint.given or endpoint.has_responded)

    def unconfirmed_leader(self) -> list[str]:
        """Return the leader's URL if it has never responded, and all others have failed."""
        known = filter(self.is_unconfirmed, self.candidates(leader_first=True))
        return [url for url in known if url == self._leader_url]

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
        self._url_of, self._members_index, self._leader, self._term = {}, 0, None, 0
        self._learnt_at = float("-inf")
        for endpoint in [*self._endpoints.values()]:
            endpoint.applied_index = endpoint.expected_index = 0

    def url_of(self, node: str | None) -> str | None:
        """Return the URL that the member with this id advertises, if it is known."""
        return self._url_of.get(node or "")

    @property
    def _leader_url(self) -> str | None:
        return self._url_of.get(self._leader or "")

    def may_lead(self, url: str) -> bool:
        """Return whether the node at `url` is the known leader, or no leader is known."""
        return self._leader_url in (None, url)

    @property
    def reachable_leader(self) -> str | None:
        """The leader's URL, if it is known and not set aside."""
        leader = self._endpoints.get(self._leader_url or "")
        return None if leader is None or leader.is_aside else leader.url

    @property
    def is_leader_reachable(self) -> bool:
        """True if writes can go to the leader itself; else another node must forward them."""
        return self.reachable_leader is not None

    def record_leader_hint(self, refusal: NoLeader) -> None:
        """Remember the leader's address, if the refusal names it."""
        leader, url = refusal.facts.get("leader"), refusal.facts.get("leader_http")
        if isinstance(leader, str) and isinstance(url, str):
            self.set_leader(leader, url)

    def set_leader(self, node: str, url: str) -> None:
        """Note that `node`, at `url`, is the leader."""
        self._leader = node
        try:
            known = self._url_of[node] = base_url(url)
        except ValueError:
            return
        self._add_endpoint(known)

    def _add_endpoint(self, url: str) -> None:
        if url not in self._endpoints and (url.startswith("https:") or not self._is_secret):
            self._endpoints[url] = _Endpoint(url, given=False, is_aside=True)

    def record_response(self, url: str, leader: str | None, term: int = 0) -> None:
        """Note that the node at `url` responded, and named `leader` as the leader of `term`."""
        self._preferred = url
        self._leader = leader or None
        if leader and term > self._term:
            self._term = term
        if endpoint := self._endpoints.get(url):
            endpoint.failures = 0
            endpoint.is_aside = False
            endpoint.has_responded = True
            endpoint.is_lonely = not leader

    def record_fitness(self, url: str, unfit: str | None) -> None:
        """Note the reason that the node at `url` gave for clients to leave it, or None."""
        if endpoint := self._endpoints.get(url):
            endpoint.unfit = unfit
            endpoint.is_lonely |= unfit == "no_leader"

    def fitter_than(self, url: str) -> list[str]:
        """Return the URLs that may have newer data, best first, if the node at `url` is unfit."""
        known = self._endpoints
        if url not in known or known[url].unfit is None:
            return []
        # The event loop may add a node while a calling thread is here.
        others = (known[each] for each in self.candidates(leader_first=False) if each in known)
        return [e.url for e in others if not e.is_aside and e.staleness < known[url].staleness]

    def is_reachable(self, url: str, now: float, *, is_lonely: bool = False) -> None:
        """Record that the node at `url` responded to a probe; `is_lonely` means that it knew no
        leader.

        A node that was set aside becomes usable again, unless its backoff period has not ended yet.
        """
        if endpoint := self._endpoints.get(url):
            endpoint.has_responded = True
            endpoint.is_lonely = is_lonely
            if endpoint.ask_at <= now:
                endpoint.failures = 0
                endpoint.is_aside = False

    def record_latency(self, url: str, taken_s: float, behind_ms: int = 0) -> None:
        """Note the time that the node at `url` took to respond to a probe, and its lag."""
        if endpoint := self._endpoints.get(url):
            endpoint.is_behind = behind_ms >= BEHIND_MS
            endpoint.probes_s = (*endpoint.probes_s, taken_s)[-PROBES_NEEDED:]
            self._find_distant_nodes()

    def _find_distant_nodes(self) -> None:
        self._far = _far_urls(self._endpoints.values())

    def has_nearer_node(self, url: str) -> bool:
        """Return whether the node at `url` is far, and a read would now go to a near one."""
        return url in self._far and self.candidates(leader_first=False)[0] not in self._far

    def is_still_avoided(self, url: str, now: float) -> None:
        """Record a failed probe of `url`. It extends the backoff of a node that is already set
        aside, and has no effect on other nodes.
        """
        endpoint = self._endpoints.get(url)
        if endpoint is not None and endpoint.is_aside:
            self.record_failure(url, now)

    def record_refusal(self, url: str, now: float) -> None:
        """Note that the node at `url` is alive but cannot serve now: the next call asks another,
        and nodes that are set aside are probed soon.
        """
        if self._preferred == url:
            self._preferred = None
        if declining := self._endpoints.get(url):
            declining.probes_s = ()  # being near gives it no precedence until its next probe
            self._find_distant_nodes()
        self._is_in_trouble = True
        for endpoint in self._endpoints.values():
            endpoint.ask_at = min(endpoint.ask_at, now + AVOID_S_FIRST)

    def avoid_last_node(self, now: float) -> None:
        """Treat the node that responded last as failed, so that later calls go to other nodes."""
        if self._preferred is not None:
            self.record_failure(self._preferred, now)

    def record_failure(self, url: str, now: float) -> None:
        """Set the node at `url` aside: avoid it until a background probe succeeds.

        The probe is due after 1 s, doubling with each failure up to 30 s. Further failures before
        then are ignored, since they come from requests that were concurrent with the first.
        """
        if self._preferred == url:
            self._preferred = None
        self._is_in_trouble = True
        self.suspend(url, now)
        endpoint = self._endpoints.get(url)
        if endpoint is not None and not (endpoint.is_aside and now < endpoint.ask_at):
            pause = min(AVOID_S_MAX, AVOID_S_FIRST * 2 ** min(endpoint.failures, 16))
            if self.read_from is not None and endpoint.has_responded:
                pause = min(pause, RECHECK_S)
            endpoint.failures += 1
            endpoint.is_aside = True
            endpoint.ask_at = now + pause

    def urls_to_probe(self, now: float) -> list[str]:
        """Return the URLs to probe now: those set aside whose pause is over, those whose distance
        is uncertain, and, if the list of members is due for a refresh, the lagging ones and one
        other.

        Nodes take turns with the refresh: a removed node does not know the members that came later.
        """
        known = self._endpoints.values()
        due = [endpoint.url for endpoint in known if endpoint.is_aside and endpoint.ask_at <= now]
        is_in_trouble = self._is_in_trouble or self._leader not in self._url_of
        if now >= self._learnt_at + (LEARN_S_AFTER_FAILURE if is_in_trouble else LEARN_S):
            self._learnt_at, self._is_in_trouble = now, False
            due += [each.url for each in known if each.is_behind and not each.is_aside]
            usable = [endpoint.url for endpoint in known if not endpoint.is_aside]
            due += usable[self._turn % len(usable) :][:1] if usable else []
            self._turn += 1
        if len(known) > 1:
            unsure = [each for each in _slow_nodes(known) if len(each.probes_s) < PROBES_NEEDED]
            new = [each for each in known if not each.is_probed]
            due += [each.url for each in (*new, *unsure) if not each.is_aside]
            if self.read_from is not None:
                due += [each.url for each in known if self._needs_recheck(each, now)]
        for url in due:
            self._endpoints[url].probed_at = now
            self._endpoints[url].is_probed = True
        return list(dict.fromkeys(due))

    def _needs_recheck(self, endpoint: _Endpoint, now: float) -> bool:
        """Return whether a probe is due that may change where `read_from` sends reads."""
        if endpoint.is_aside or now < endpoint.suspended_until:
            return False
        age_s = now - endpoint.probed_at
        if not endpoint.is_fit or endpoint.node_id is None:
            return age_s >= RECHECK_UNFIT_S
        is_follower = endpoint.node_id != self._leader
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
        if leader and term >= self._term:
            self._leader, self._term = leader, term
        if index < self._members_index:
            return
        self._members_index = index
        before, self._url_of = self._url_of, {}
        for node, url in nodes:
            try:
                self._url_of[node] = base_url(url or "")
            except ValueError:  # a node that has just started does not know its peers' URLs yet
                if node in before:
                    self._url_of[node] = before[node]
        listed = set(self._url_of.values())
        self._endpoints = {
            url: endpoint
            for url, endpoint in self._endpoints.items()
            if endpoint.given or url in listed
        }
        for url in sorted(listed):
            self._add_endpoint(url)


def _slow_nodes(endpoints: Iterable[_Endpoint]) -> list[_Endpoint]:
    """Return the nodes whose probes were all much slower than the nearest node's."""
    known = [each for each in endpoints if each.probes_s]
    near_s = [each.latency_s for each in known if not (each.is_aside or each.is_lonely)]
    limit_s = 2 * min(near_s, default=float("inf")) + FAR_S
    return [each for each in known if each.latency_s > limit_s]


def _far_urls(endpoints: Iterable[_Endpoint]) -> set[str]:
    """Return the URLs of the slow nodes that have been probed often enough to count as far."""
    return {each.url for each in _slow_nodes(endpoints) if len(each.probes_s) == PROBES_NEEDED}


def split_urls(text: str) -> list[str]:
    """Return the URLs of a comma-separated list. A comma in a password separates nothing."""
    text = _PASSWORD.sub(lambda found: found[0].replace(",", "%2C"), text)
    return [url.strip() for url in text.split(",") if url.strip()]


def without_password(url: str) -> str:
    """Return a valid URL without its `USER:PASSWORD@`."""
    return re.sub(r"^(\w+://)?[^/]*@", r"\1", url)


def mask_passwords(urls: str) -> str:
    """Return a comma-separated list of URLs with the word PASSWORD in place of each password."""
    password = re.compile(r"^((?:\w+://)?[^/:]*:)[^/]*@")
    return ",".join(password.sub(r"\1PASSWORD@", url) for url in split_urls(urls))


def base_url(url: str, scheme: str = "http") -> str:
    """Return `url` without a trailing slash; a bare HOST:PORT gets `scheme`.

    Raises ValueError if it is not an http or https base URL.
    """
    text = url.strip().rstrip("/")
    if "://" not in text and re.search(r":\d+$", text):
        text = f"{scheme}://{text}"
    try:
        parts = urlsplit(text)
        host = (parts.hostname or "").encode("idna")  # as the resolver will; may raise
        usable = parts.scheme in ("http", "https") and host and parts.port != 0
    except ValueError:
        usable = False
    if not usable or parts.query or parts.fragment:
        shown = re.sub(r"(?s)^(\s*\w+://)?.*@", r"\1***@", url)
        raise ValueError(f"invalid base URL of a node: expected http://HOST:PORT, got {shown!r}")
    return text
