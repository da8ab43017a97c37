"""The notes on members that have the setting `feature_level_max`."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import replace
from typing import Final

from .model import Finding
from .status import ClusterInfo, member_of

HELD: Final = "level_held"
NOT_HELD: Final = "level_not_held"


def with_own_settings(status: ClusterInfo, views: Sequence[ClusterInfo]) -> ClusterInfo:
    """Return `status` with each member's `held_level` from its own status, if `views` has that.

    A node of a release without the setting reports it for no member.
    """
    own = {view.node: me.held_level for view in views if (me := member_of(view, view.node))}
    nodes = [replace(node, held_level=own.get(node.id, node.held_level)) for node in status.nodes]
    return replace(status, nodes=nodes)


def notes(status: ClusterInfo) -> Iterator[Finding]:
    level = status.feature_level
    if level is None:
        return
    held_levels = {node.id: node.held_level for node in status.nodes if node.held_level is not None}
    holding = [node for node, held_level in held_levels.items() if held_level == level]
    if holding and _is_level_current(status):
        reason = (
            f"feature_level_max on {', '.join(holding)} holds the feature level at {level}: it"
            " rises only once all members run the new release without that setting, and then you"
            " cannot roll back"
        )
        yield Finding(HELD, reason, "upgrade")
    overtaken = [node for node, held_level in held_levels.items() if held_level < level]
    if overtaken:
        reason = (
            f"feature_level_max on {', '.join(overtaken)} has no effect, because the feature level"
            f" is already {level}: you cannot roll back, so remove that setting"
        )
        yield Finding(NOT_HELD, reason, "upgrade")


def _is_level_current(status: ClusterInfo) -> bool:
    """Return False if the level may have risen in entries that the responding node lacks."""
    me = member_of(status, status.node)
    return status.leader is not None and me is not None and bool(me.has_caught_up)
