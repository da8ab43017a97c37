"""Nodes without the route `trims`."""

from __future__ import annotations

from ..errors import InvalidRequest, Refused


def lacks_trims(refusal: Refused) -> bool:
    """Return whether a node has refused the request for a stream's trims as an unknown route."""
    return refusal.code == "not_found"


def table_refusal() -> InvalidRequest:
    return InvalidRequest(
        "a table needs feature level 11: upgrade all nodes, and lift `feature_level_max`",
        facts={"reason": "feature_level"},
    )
