"""The warnings about a group's move, which a dry run and the commit itself both print."""

from __future__ import annotations

import shlex
import time
from typing import TYPE_CHECKING

from ....common.partitions import is_global_order
from ....common.units import count_text
from ..shared.changes import advised_command, print_note
from ..stream.loss_warnings import note_cut_off, open_jobs_text

if TYPE_CHECKING:
    from ...admin.group_moves import Move
    from ...reading.position import Position


def warn_of_move(
    group: str,
    moves: list[Move],
    unmoved_patterns: list[str],
    target: Position,
    *,
    is_dry: bool = False,
) -> None:
    """Name what the group skips and, unless it is a dry run, the commands that return to it."""
    skips = [move for move in moves if move.skips_records]
    if skips and target.timestamp and target.timestamp <= time.time() * 1000:
        note_cut_off(target.timestamp)
    for move in skips:
        print_note(f"{group} {'would skip' if is_dry else 'skips'} {_skipped_text(move)}")
        if not is_dry:
            caveat = ", and repeat the later jobs that are done" if move.open_jobs else ""
            print_note(f"to return to them{caveat}: {_return_command(group, move)}")
    for pattern in unmoved_patterns:
        print_note(
            f"warning: {group} has a position on {pattern}, which `consume_log` uses and this does"
            f" not move; to move it, give {shlex.quote(pattern)} as the stream"
        )


def _skipped_text(move: Move) -> str:
    if is_global_order(move.stream):
        return f"unread records of {move.stream}"
    text = f"{count_text(move.skipped, 'unread record')} of {move.stream}"
    if move.lag:
        text += f", out of {move.skipped + move.lag}"
    if not move.is_exact:
        text += " (an upper bound)"
    if move.open_jobs:
        text += f", with {open_jobs_text(move.open_jobs)}"
    return text


def _return_command(group: str, move: Move) -> str:
    return advised_command("group commit", [group, move.stream, str(move.return_offset)])
