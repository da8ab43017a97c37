"""The leader's removal of old records, idle streams and expired idempotency keys."""

from __future__ import annotations

import logging
from collections.abc import Callable
from functools import partial

from ...runtime import clock
from ...state import retention
from ...state.commands import Command
from ...state.stream import Stream
from ...streams.disk.work_context import WorkContext
from ..health.clocks import Clocks
from .idle_deletions import IdleDeletions
from .key_expiry import KeyExpiry
from .stream_scan import STREAM_COST, StreamScan

logger = logging.getLogger(__name__)

TRIM_COST = STREAM_COST
"""Further cost of a stream with retention, whose trim would be proposed, applied and logged."""


class Expiry:
    """Looks for what has expired every `retention_period_s`, and proposes its removal.

    Each poll takes one step of each scan in progress. A scan continues only when the commands of
    its last step have ended, so no Raft entry has more of them than one iteration can apply.
    """

    def __init__(self, context: WorkContext, clocks: Clocks, idle_deletions: IdleDeletions) -> None:
        self._machine = context.machine
        self._limits = context.limits
        self._propose = context.propose
        self._clocks = clocks
        self._idle_deletions = idle_deletions
        self._key_expiry = KeyExpiry(self._machine, context.propose)
        self._scan_at = clock.now() + self._limits.retention_period_s
        self._trims = StreamScan(self._machine, retention.next_expiry, self._rows_of_trim)
        self._is_scanning = False
        self._in_flight = 0
        """Number of proposed trims, deletions and saved uses without an outcome."""

    def poll(self, now: float) -> None:
        """Do the work that is due; only for a leader that has applied an entry of its term."""
        is_new_period = now >= self._scan_at
        if is_new_period:
            self._scan_at = now + self._limits.retention_period_s
        if is_new_period or self._is_scanning:
            self._take_steps(is_new_period=is_new_period)
        self._key_expiry.poll()

    def _take_steps(self, *, is_new_period: bool) -> None:
        may_continue = not self._in_flight
        are_trims_due = may_continue if self._trims.is_in_progress else is_new_period
        if are_trims_due:
            self._propose_trims()
        are_deletions_due = may_continue if self._idle_deletions.is_scanning else is_new_period
        if are_deletions_due:
            self._propose_deletions()
        if (self._key_expiry.is_scanning or is_new_period) and not self._clocks.is_skewed:
            self._key_expiry.scan(self._clocks.log_ms())
        self._is_scanning = (
            self._trims.is_in_progress
            or self._idle_deletions.is_scanning
            or self._key_expiry.is_scanning
        )

    def _propose_trims(self) -> None:
        by_age = not self._clocks.is_skewed
        if not by_age:
            self._trims.invalidate()
        find = partial(retention.due_trims, by_age=by_age)
        for trim in self._trims.step(find, self._clocks.log_ms()):
            start = self._machine.streams[trim.name].log_start_offset
            self._submit(trim, partial(_on_trimmed, trim.name, start))

    def _rows_of_trim(self, stream: Stream) -> int:
        if not stream.has_retention:
            return 0
        position_count = self._machine.groups.position_table.count_in(stream.name)
        return TRIM_COST + len(stream.segments) + position_count

    def _propose_deletions(self) -> None:
        if not self._clocks.is_skewed:
            for command in self._idle_deletions.due(self._clocks.log_ms()):
                self._submit(command, partial(_on_deleted, command.name))

    def _submit(self, command: Command, report: Callable[[object], None]) -> None:
        def on_done(outcome: object) -> None:
            self._in_flight -= 1
            report(outcome)

        self._in_flight += 1
        self._propose(command, 0, on_done)


def _on_deleted(stream: str, outcome: object) -> None:
    if outcome is None:  # a saved use returns the stream's description
        logger.info("deleted stream %s: it was empty and idle", stream, extra={"stream": stream})


def _on_trimmed(stream: str, start: int, outcome: object) -> None:
    """Log the offsets that a retention trim removed, if it moved the log start past `start`."""
    if isinstance(outcome, int) and outcome > start:
        extra = {"stream": stream, "first": start, "last": outcome - 1}
        logger.info("retention removed records", extra=extra)
