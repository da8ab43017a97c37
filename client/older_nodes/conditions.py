"""Conditions that name their place in a topic, on nodes that do not know those fields."""

from __future__ import annotations

import re
from typing import Final

from ..errors import InvalidRequest, Refused

_UNKNOWN_PLACE: Final = re.compile(r"\bif\b.*unknown field .(?:record|stream|after_index)\b")


def name_needed_level(refusal: Refused) -> None:
    """Let the refusal of such a condition say what is needed."""
    if isinstance(refusal, InvalidRequest) and _UNKNOWN_PLACE.search(refusal.detail):
        refusal.args = (
            "a condition with a record, a partition or a Raft index needs feature level 11: finish"
            " the upgrade of the cluster",
        )
