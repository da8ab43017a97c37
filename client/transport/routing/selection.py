"""The choice of a node, as pure functions of `Endpoints`: no state, clock or I/O.

A `rotation` is given for a read under `read_from`: consecutive numbers select each of the
`read_targets`. A calling thread may be here while the event loop adds a node, so the nodes are
copied in one step before they are iterated.
"""

from __future__ import annotations

from collections.abc import Collection

from ..calls.call import Call
from ..endpoints import Endpoint, Endpoints, far_urls


def next_node(
    endpoints: Endpoints, call: Call, tried: Collection[str] = (), rotation: int | None = None
) -> str:
    """Return the best node for `call` that was not `tried`, or else the best of all."""
    if not tried and rotation is None:  # two shortcuts, which save a sort for most calls
        if call.writes:
            if leader := endpoints.reachable_leader:
                return leader
        elif not (call.leader_first or call.affinity) and (node := current_node(endpoints)):
            return node
    untried = [node for node in nodes_for(endpoints, call, rotation) if node not in tried]
    return (untried or nodes_for(endpoints, call))[0]


def nodes_for(endpoints: Endpoints, call: Call, rotation: int | None = None) -> list[str]:
    """Return the nodes that one round of `call` asks, best first; at least one."""
    nodes = confirmed_nodes(
        endpoints, leader_first=call.writes or call.leader_first, rotation=rotation
    )
    if call.framed is not None:  # a follower may have referred it to the leader
        nodes += [url for url in unconfirmed_nodes(endpoints) if url == endpoints.leader_url]
    if (affinity := call.affinity) is not None:
        own_url = endpoints.members.get(affinity.node_id or "")
        if affinity.is_forced and own_url not in nodes:
            nodes += [url for url in endpoints.urls if url == own_url]
        nodes.sort(key=lambda url: (url != own_url, url != affinity.url))
    return nodes


def candidates(endpoints: Endpoints, *, leader_first: bool = False) -> list[str]:
    """Return the URLs to ask or probe, best first: the available ones, or else all."""
    return [node.url for node in _ranked(endpoints, leader_first=leader_first)]


def confirmed_nodes(
    endpoints: Endpoints, *, leader_first: bool = False, rotation: int | None = None
) -> list[str]:
    """Return the candidates that a call may wait for: a firewall may drop packets to the others."""
    ranked = _ranked(endpoints, leader_first=leader_first, rotation=rotation)
    return [node.url for node in ranked if not node.is_unconfirmed]


def unconfirmed_nodes(endpoints: Endpoints) -> list[str]:
    """Return the learnt URLs that have never responded, if all others have failed."""
    return [node.url for node in _ranked(endpoints, leader_first=True) if node.is_unconfirmed]


def _ranked(
    endpoints: Endpoints, *, leader_first: bool = False, rotation: int | None = None
) -> list[Endpoint]:
    """Return the available nodes, or else all, best first. Equal ones keep the order given."""
    first = endpoints.leader_url if leader_first else None
    if rotation is not None and (targets := read_targets(endpoints)):
        first = targets[rotation % len(targets)]
    members = endpoints.members.values()

    def rank(node: Endpoint) -> tuple[float, ...]:
        return (
            node.next_probe_at if node.is_unavailable else 0.0,
            node.url != first,
            node.staleness,
            node.is_catching_up or node.is_excluded_from_reads,
            node.url in endpoints.far,
            node.url != endpoints.preferred,
            node.url not in members,
        )

    known = [*endpoints.by_url.values()]
    available = [node for node in known if not node.is_unavailable]
    return sorted(available or known, key=rank)


def current_node(endpoints: Endpoints) -> str | None:
    """Return the node that responded last, if it is fit and near: the first of `candidates`."""
    node = endpoints.by_url.get(endpoints.preferred or "")
    if node is None or not node.is_fit or node.url in endpoints.far:
        return None
    return node.url if node.has_responded else None


def read_targets(endpoints: Endpoints) -> list[str]:
    """Return the URLs that `read_from` selects, one for each node; none if no node suits."""
    by_id: dict[str, Endpoint] = {}
    for node in [*endpoints.by_url.values()]:
        if node.node_id is None or node.is_unavailable:
            continue
        # A node's own address replaces a given one, which may be a load balancer's.
        if node.node_id not in by_id or node.url == endpoints.members.get(node.node_id):
            by_id[node.node_id] = node
    leader = by_id.pop(endpoints.leader_id or "", None)
    if endpoints.read_from == "followers":
        fit = [node for node in by_id.values() if node.is_fit and not node.is_drained]
        far = far_urls(fit) if endpoints.far else ()
        if fit:
            return [node.url for node in fit if node.url not in far]
    return [] if leader is None or leader.staleness else [leader.url]


def should_move(endpoints: Endpoints, url: str, rotation: int | None = None) -> bool:
    """Return whether a subscription at `url` should move: to the node that `read_from` selects, or
    else from a lagging node to a fit one, or from a far node to a near one.
    """
    if rotation is not None and (targets := read_targets(endpoints)):
        return targets[rotation % len(targets)] != url
    node = endpoints.by_url.get(url)
    is_lagging = node is not None and (node.is_catching_up or node.is_excluded_from_reads)
    if is_lagging and _ranked(endpoints)[0].is_fit:
        return True
    return url in endpoints.far and candidates(endpoints)[0] not in endpoints.far


def fitter_than(endpoints: Endpoints, url: str) -> list[str]:
    """Return the URLs that may have newer data, best first, if the node at `url` is unfit."""
    asked = endpoints.by_url.get(url)
    if asked is None or asked.unfit is None:
        return []
    available = [node for node in _ranked(endpoints) if not node.is_unavailable]
    return [node.url for node in available if node.staleness < asked.staleness]


def has_other_fit_node(endpoints: Endpoints, url: str) -> bool:
    return any(node.is_fit and node.url != url for node in [*endpoints.by_url.values()])


def may_be_balancer(endpoints: Endpoints, url: str) -> bool:
    """Return whether `url` is not known as the address of exactly one of several members."""
    advertised = [*endpoints.members.values()]
    return len(advertised) < 2 or advertised.count(url) != 1
