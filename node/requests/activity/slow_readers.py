"""The clients that keep a node's other readers waiting for room."""

from __future__ import annotations

from collections import Counter
from typing import Final

from cute_logger.common.health.load import heaviest
from cute_logger.common.health.model import SlowReaders
from cute_logger.replication.runtime import clock

from ..admission.access import ANYBODY
from ..budgets import ResponseBudget
from .recorder import Activity

RECENT_S: Final = 30.0
"""Time for which a read without room counts: its client may pause before it tries again."""


def slow_readers(responses: ResponseBudget, activity: Activity) -> SlowReaders | None:
    """Return who has the most unsent bytes; None unless those have just kept a read out."""
    is_recent = clock.now() < responses.refused_at + RECENT_S
    have_left = responses.unsent_bytes < responses.building_bytes_max // 4
    if have_left or not is_recent:
        return None
    tokens, addresses = Counter[str](), Counter[str]()
    for request, size in activity.unsent_responses():
        tokens["" if request.caller is ANYBODY else request.caller.name] += size
        addresses[request.sender.address or ""] += size
    return SlowReaders(responses.unsent_bytes, heaviest(tokens), heaviest(addresses))
