"""The leader's log lines and counters for lost Kafka transactions."""

from __future__ import annotations

import logging
from dataclasses import asdict
from typing import Final

from ...common.rate_limit import rate_limited
from ..engine.engine import Engine
from ..model.lost_transactions import LossReason, LostTransaction
from ..runtime import clock
from .writes import Writes

logger = logging.getLogger(__name__)

LINES_MAX: Final = 100
"""Number of losses in `PERIOD_S` that each get a line; the node's rate limit applies to others."""
PERIOD_S: Final = 60.0


class LostTransactions:
    """Logs and counts the losses that this node applies as the leader that proposed them.

    So no loss is reported twice, by a follower or in a replay. One whose entry is still unapplied
    when its leader fails is not reported.
    """

    def __init__(self, writes: Writes) -> None:
        self.totals = dict.fromkeys(LossReason, 0)
        """Number of losses by reason, since the process started."""
        self._writes = writes
        self._period_ends_at = 0.0
        self._lines = 0

    def attach(self, engine: Engine) -> None:
        engine.machine.open_transactions.losses.on_loss = self._report

    def _report(self, loss: LostTransaction) -> None:
        if not self._writes.knows_all():
            return
        self.totals[loss.reason] += 1
        if clock.now() >= self._period_ends_at:
            self._period_ends_at = clock.now() + PERIOD_S
            self._lines = 0
        self._lines += 1
        facts = asdict(loss) | {"reason": loss.reason.value}
        if self._lines > LINES_MAX:
            facts = rate_limited(**facts)
        logger.warning("lost a Kafka transaction", extra=facts)
