"""The check whether a node may be stopped now without loss of the quorum."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from dataclasses import dataclass
from time import monotonic
from typing import Final

from cute_logger.client.api.cluster import ProbeCalls
from cute_logger.client.errors import InvalidRequest, NoLeader
from cute_logger.common.health.availability import why_cannot_acknowledge
from cute_logger.common.health.status import ClusterInfo, NodeInfo, quorum_size

CATCH_UP_S: Final = 3.0
"""Longest wait for nodes that are catching up."""
_CHECK_S_MAX: Final = 10.0
"""Longest wait in all, if the leader changes meanwhile."""
_POLL_S: Final = 0.05


@dataclass(frozen=True, slots=True)
class Verdict:
    """The verdict on whether a node may be stopped."""

    can_stop: bool
    reason: str


async def check_can_stop(client: ProbeCalls, node: str) -> Verdict:
    """Check whether `node` can stop, giving the others time to catch up. Raises NoLeader.

    The others must store a new entry, because an idle node does not know that its disk hangs.
    That write can make the leader hand over, so the check waits for an election that it sees begin.
    """
    info, is_probed = await _probe(client)
    now = monotonic()
    until, deadline = now + CATCH_UP_S, now + (_CHECK_S_MAX if info.leader else 0)
    baseline = info
    while info.leader is not None or now < deadline:
        # A follower's commit index may be old, and so is that of an earlier term.
        is_outdated = baseline.node != baseline.leader or baseline.term < info.term
        if info.node == info.leader and is_outdated:
            baseline, until = info, min(now + CATCH_UP_S, deadline)
        if info.leader is not None:
            verdict = stop_verdict(info, node, baseline.commit_index + (1 if is_probed else 0))
            if verdict.can_stop or now > until:
                return verdict
        else:
            until = min(now + CATCH_UP_S, deadline)
        await asyncio.sleep(_POLL_S)
        info, is_probed = await _probe(client)
        now = monotonic()
    raise NoLeader("nobody leads, so nothing is appended anyway")


async def _probe(client: ProbeCalls) -> tuple[ClusterInfo, bool]:
    """Return the status, and whether a test write follows; older clusters make none."""
    with suppress(InvalidRequest):
        info = await client.probe_cluster()
        return info, info.feature_level != 1  # the first level has no entry without an effect
    return await client.cluster(), False


def stop_verdict(info: ClusterInfo, node: str, commit_index: int) -> Verdict:
    """Decide from the leader's status `info` whether `node` can stop without loss of the quorum.

    A voter that has not replicated up to `commit_index` does not count towards the quorum.
    """
    member = next((each for each in info.nodes if each.id == node), None)
    if member is None:
        return Verdict(False, f"there is no {node}, only {_join_ids(info.nodes)}")
    if member.role != "voter":
        return Verdict(True, f"{node} has no vote")
    if not member.connected:
        return Verdict(True, f"{node} is not heard anyway")
    others = [each for each in info.nodes if each.role == "voter" and each.id != node]
    reasons = []
    for each in others:
        if why := why_cannot_acknowledge(info, each):
            reasons.append(f"{each.id} {why}")
        elif (each.match_index or 0) < commit_index:
            reasons.append(f"{each.id} has yet to catch up")
    ready = len(others) - len(reasons)
    if ready >= quorum_size(info):
        handing = ". It leads, and hands leadership over first" if node == info.leader else ""
        return Verdict(
            True, f"{ready} others have everything, {quorum_size(info)} are needed{handing}"
        )
    return Verdict(
        False,
        f"without {node} appends would stop: {quorum_size(info)} voters are needed, and "
        f"{' and '.join(reasons) or 'there are no others'}",
    )


def _join_ids(nodes: list[NodeInfo]) -> str:
    return ", ".join(node.id for node in nodes)
