"""The log line for a rebalance, under both group protocols."""

from __future__ import annotations

import logging

from ...requests.activity.line_limit import LineLimit

logger = logging.getLogger(__name__)


class RebalanceLog:
    """At most one line for each group in ten seconds; `generation` shows how many were left out."""

    def __init__(self) -> None:
        self._lines = LineLimit(50, period_s=10.0)

    def record(self, group: str, generation: int, members: int, reason: str) -> None:
        if self._lines.admit(group):
            fields = {
                "group": group,
                "generation": generation,
                "members": members,
                "reason": reason,
            }
            logger.info("group rebalanced", extra=fields | self._lines.take_suppressed())
