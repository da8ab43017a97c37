"""The check of a Kafka request that has waited through a stall, before it goes to the leader."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from ..requests.writes.late_writes import Effect, LateWrite, check_after_catching_up, check_streams
from .calls import Call
from .protocol.fields import Values

_METADATA_TIMEOUT_S: Final = 1.0
"""Time to catch up for a Metadata request, which every client repeats by itself."""
_EFFECTS: Final[Mapping[str, Effect]] = {
    "CreateTopics": "creates",
    "Metadata": "creates",
    "AlterConfigs": "alters",
    "IncrementalAlterConfigs": "alters",
}


async def may_forward(call: Call, request: str) -> bool:
    """Return False if the request may be too late for one of its topics."""
    if not call.write.has_waited_in_stall():
        return True
    topics = _changed_topics(request, call.fields)
    if not topics:
        return True

    async def check() -> None:
        check_streams(call.write, topics, effect=_EFFECTS.get(request, "any"))

    timeout_s = _METADATA_TIMEOUT_S if request == "Metadata" else call.timeout_s
    try:
        await check_after_catching_up(call.write, check, timeout_s)
    except LateWrite:
        return False
    return True


def _changed_topics(request: str, fields: Values) -> list[str]:
    """Return the topics that a request may change by their names; an id is never reused."""
    if fields.get("only_check") or (request == "Metadata" and not fields["may_create"]):
        return []
    items = fields.get("topics") or fields.get("resources") or ()
    return [*(item["name"] for item in items if item["name"]), *(fields.get("names") or ())]
