"""The check whether a node may be stopped now without loss of the quorum."""

from __future__ import annotations

from dataclasses import dataclass

from cute_logger.common.health.availability import why_cannot_acknowledge
from cute_logger.common.health.status import ClusterInfo, NodeInfo, quorum_size


@dataclass(frozen=True, slots=True)
class Verdict:
    """The verdict on whether a node may be stopped."""

    can_stop: bool
    reason: str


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
