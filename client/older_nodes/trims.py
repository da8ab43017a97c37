"""Nodes without the route `trims`."""

from __future__ import annotations

from ..errors import InvalidRequest, Refused


def lacks_trims(refusal: Refused) -> bool:
    """Return whether a node has refused the request for a stream's trims as an unknown route."""
    return refusal.code == "not_found"


def table_refusal() -> InvalidRequest:
    return InvalidRequest(
        "a table needs feature level 11: finish the upgrade of the cluster",
        facts={"reason": "feature_level"},
    )
