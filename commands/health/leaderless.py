"""Members that stay connected to the leader, but name none, and so serve no requests.

Such a member still acknowledges entries, so the leader's status shows nothing. One status of its
own proves nothing either: every member looks like that for a moment after an election or a start.
A member may also look like that for a long time without a fault, until the leader's first message
reaches it. That message may wait for a snapshot, a narrow link or a sole voter's fsync. So only a
member that has acknowledged the leader's log counts.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterator, Mapping, Set
from contextlib import suppress
from time import monotonic
from typing import Final

from cute_logger.client.errors import CuteError
from cute_logger.client.models.cluster import ClusterInfo
from cute_logger.common.health.model import Finding
from cute_logger.common.health.status import member_of, node_finding

SAMPLES: Final = 10
"""The most further statuses in which a member must name no leader."""
SAMPLE_PERIOD_S: Final = 0.2
SAMPLING_S: Final = SAMPLES * SAMPLE_PERIOD_S
"""Time after which no further sample begins, so that slow nodes give fewer."""

StatusAt = Callable[[str], Awaitable[ClusterInfo]]


async def find_leaderless_members(
    leader_url: str, views: Mapping[str, ClusterInfo], status_at: StatusAt
) -> set[str]:
    """Return the ids of the members that keep naming no leader, during one term of the leader.

    `views` has the nodes' statuses by URL. Returns as soon as no member is left in doubt, which in
    a healthy cluster takes no request.
    """
    first = views[leader_url]
    leader = first
    suspects = {url: view for url, view in views.items() if _is_leaderless(view, first)}
    until = monotonic() + SAMPLING_S
    for _ in range(SAMPLES):
        if not suspects or monotonic() >= until:
            break
        await asyncio.sleep(SAMPLE_PERIOD_S)
        latest = await _query(status_at, [leader_url, *suspects])
        if leader_url not in latest:
            return set()
        leader = latest.pop(leader_url)
        if (leader.leader, leader.term) != (first.node, first.term):
            return set()
        suspects = {url: view for url, view in latest.items() if _is_leaderless(view, leader)}
    names = (view.node for view in suspects.values())
    return {name for name in names if _has_acknowledged(name, first.commit_index, leader)}


async def _query(status_at: StatusAt, urls: list[str]) -> dict[str, ClusterInfo]:
    """Return the statuses of the nodes that respond, by URL."""
    views: dict[str, ClusterInfo] = {}

    async def query_one(url: str) -> None:
        with suppress(CuteError):
            views[url] = await status_at(url)

    await asyncio.gather(*map(query_one, urls))
    return views


def _is_leaderless(view: ClusterInfo, leader: ClusterInfo) -> bool:
    member = member_of(leader, view.node)
    if member is None or not member.connected:
        return False
    if (view.cluster_id, view.term) != (leader.cluster_id, leader.term):
        return False  # it is joining, or an election is not over for it
    return view.leader is None and not view.fenced_by


def _has_acknowledged(name: str, index: int, leader: ClusterInfo) -> bool:
    """Return whether the member has acknowledged entries to this leader, up to Raft `index`."""
    member = member_of(leader, name)
    if member is None or not member.match_index:
        return False
    return member.match_index >= index


def leaderless_notes(names: Set[str], leader: ClusterInfo) -> Iterator[Finding]:
    for node in leader.nodes:
        if node.id in names:
            reason = (
                f"{node.id} stays connected to the leader {leader.leader}, but names no leader, so"
                f" it refuses appends and linearizable reads: restart {node.id}"
            )
            yield node_finding(node, "names_no_leader", reason, "no-leader")
