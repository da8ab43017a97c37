"""The notes of `cute doctor` and the web UI on groups that wait, or miss records."""

from __future__ import annotations

from typing import Final

from cute_logger.common.health.groups import RUNBOOK, gap_note, unread_note
from cute_logger.common.health.model import Finding
from cute_logger.common.units import approx_duration, count_text

from .figures import GroupFigures
from .pairs import Pair

LONG_WAIT_MS: Final = 180_000
RETENTION_USED_HIGH: Final = 0.75
NOTES_PER_CODE: Final = 10


def loss_note(pair: Pair, figures: GroupFigures, recently_lost: int) -> Finding | None:
    if figures.has_gap:
        return gap_note(*pair)
    if not recently_lost:
        return None
    reason = (
        f"group {pair.group} has skipped {count_text(recently_lost, 'record')} of {pair.stream}:"
        " they were removed before it read them"
    )
    return Finding("group_gap", reason, RUNBOOK)


def coverage_note(pair: Pair, figures: GroupFigures) -> Finding | None:
    return unread_note(*pair, figures.unread_partitions) if figures.unread_partitions else None


def wait_note(pair: Pair, figures: GroupFigures, *, is_leader: bool) -> Finding | None:
    if figures.first_unprocessed is None:
        return None
    partition, offset = figures.first_unprocessed
    reason = (
        f"group {pair.group} has left offset {offset} of {partition} unprocessed for"
        f" {approx_duration(figures.wait_ms)}"
    )
    if is_leader:  # other nodes do not know of idle workers
        members = count_text(figures.members, "member") if figures.members else "no members"
        reason += f", and has {members}"
    if figures.retention_used > RETENTION_USED_HIGH and not figures.has_gap:
        reason += (
            f"; it may lose records, having used {figures.retention_used:.0%} of the retention"
        )
        return Finding("group_retention", reason, "group-loss")
    return Finding("group_waiting", reason, RUNBOOK) if figures.wait_ms >= LONG_WAIT_MS else None


def shortened(notes: list[Finding]) -> list[Finding]:
    """Return the first notes of each code, losses first, and say how many are left out."""
    kept = []
    for code, state in (
        ("group_gap", "with lost records"),
        ("group_partitions", "with unread partitions"),
        ("group_retention", "near the end of the retention"),
        ("group_waiting", "with a long wait"),
    ):
        own = [note for note in notes if note.code == code]
        kept += own[:NOTES_PER_CODE]
        if len(own) > NOTES_PER_CODE:
            more = count_text(len(own) - NOTES_PER_CODE, "more position")
            reason = f"`cute group ls` shows at least {more} {state}"
            kept.append(Finding(code, reason, own[0].runbook))
    return kept
