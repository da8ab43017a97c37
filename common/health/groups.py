"""The note on a group's gap, which nodes and commands word alike."""

from __future__ import annotations

from typing import Final

from .model import Finding

RUNBOOK: Final = "group-lag"


def gap_note(group: str, stream: str) -> Finding:
    reason = f"group {group} has lost records of {stream}: they were removed before it read them"
    return Finding("group_gap", reason, RUNBOOK)
