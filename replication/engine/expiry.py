"""The leader's removal of old records, idle streams and expired idempotency keys."""

from __future__ import annotations

import logging
from functools import partial

from ..runtime import clock
from ..state import retention
from ..streams.disk.work_context import WorkContext
from .clocks import Clocks
from .idle_deletions import IdleDeletions
from .idle_scan import IdleScan
from .key_expiry import KeyExpiry

logger = logging.getLogger("cute_logger.replication.engine.background")  # the released name


class Expiry:
    """Looks for what has expired every `retention_period_s`, and proposes its removal."""

    def __init__(self, context: WorkContext, clocks: Clocks, idle_deletions: IdleDeletions) -> None:
        self._machine = context.machine
        self._limits = context.limits
        self._propose = context.propose
        self._clocks = clocks
        self._idle_deletions = idle_deletions
        self._key_expiry = KeyExpiry(self._machine, context.propose)
        self._scan_at = clock.now() + self._limits.retention_period_s
        self._trims = IdleScan(
            self._machine,
            lambda now_ms: retention.next_expiry(self._machine.streams.values(), now_ms),
        )

    def poll(self, now: float) -> None:
        """Do the work that is due; only for a leader that has applied an entry of its term."""
        self._propose_trims(now)
        self._key_expiry.poll()

    def _propose_trims(self, now: float) -> None:
        """Remove the records that no retention setting keeps, idle streams and expired keys."""
        if now < self._scan_at:
            return
        self._scan_at = now + self._limits.retention_period_s
        streams, clocks = self._machine.streams.values(), self._clocks
        now_ms, by_age = clocks.log_ms(), not clocks.is_skewed
        trims = retention.due_trims(streams, now_ms, by_age=by_age)
        for trim in self._trims.run(trims, now_ms) if by_age else trims:
            start = self._machine.streams[trim.name].log_start_offset
            self._propose(trim, 0, partial(_on_trimmed, trim.name, start))
        for command in self._idle_deletions.due(now_ms) if by_age else ():
            self._propose(command, 0, partial(_on_deleted, command.name))
        if by_age:
            self._key_expiry.scan(now_ms)


def _on_deleted(stream: str, outcome: object) -> None:
    if outcome is None:  # a saved use returns the stream's description
        logger.info("deleted stream %s: it was empty and idle", stream, extra={"stream": stream})


def _on_trimmed(stream: str, start: int, outcome: object) -> None:
    """Log the offsets that a retention trim removed, if it moved the log start past `start`."""
    if isinstance(outcome, int) and outcome > start:
        extra = {"stream": stream, "first": start, "last": outcome - 1}
        logger.info("retention removed records", extra=extra)
