"""The rule that a token which is limited to some streams has to name its groups."""

from __future__ import annotations

from collections.abc import Iterable


def matches_all(patterns: Iterable[str]) -> bool:
    """Return whether one of a token's patterns matches every name."""
    return any(set(pattern) == {"*"} for pattern in patterns)


def why_groups_are_needed(none: str, every: str) -> str:
    """Return the reason for the refusal; the arguments say how to allow no group, and all."""
    return (
        "a token that is limited to some streams must also name its groups, or it could disturb"
        " those of other teams. List its groups, producer names and transactional ids; or give"
        f" {none} for none, or {every} for all"
    )
