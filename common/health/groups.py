"""The notes on groups that nodes and commands word alike."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from ..partitions import topic_of
from ..units import count_text
from .model import Finding

RUNBOOK: Final = "group-lag"
_NAMED_MAX: Final = 5


def gap_note(group: str, stream: str) -> Finding:
    reason = f"group {group} has lost records of {stream}: they were removed before it read them"
    return Finding("group_gap", reason, RUNBOOK)


def unread_note(group: str, first_partition: str, partitions: Sequence[str]) -> Finding:
    topic = topic_of(first_partition)
    names = ", ".join(partitions[:_NAMED_MAX])
    if len(partitions) > _NAMED_MAX:
        names += f" and {len(partitions) - _NAMED_MAX} more"
    reason = (
        f"group {group} does not read {count_text(len(partitions), 'partition')} of {topic}"
        f' ({names}); to read all, pass {topic} and partition="all" to consume or work'
    )
    return Finding("group_partitions", reason, "group-partitions")
