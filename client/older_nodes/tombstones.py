"""Readers that ask for missed tombstones, in a cluster that does not record them."""

from __future__ import annotations

from ..errors import InvalidRequest, Refused


def refuses_tombstones(refusal: Refused) -> bool:
    return isinstance(refusal, InvalidRequest) and refusal.facts.get("field") == "tombstones"


def level_refusal(streams: str) -> InvalidRequest:
    """Return the error for a reader that cannot do without the report of missed tombstones."""
    return InvalidRequest(
        f"a cursor or a table of {streams} needs feature level 11, at which nodes report missed"
        " tombstones: finish the upgrade of the cluster",
        facts={"reason": "feature_level"},
    )
