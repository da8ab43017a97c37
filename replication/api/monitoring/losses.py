"""The counters and log lines for records that were removed before a group had processed them."""

from __future__ import annotations

import logging
from collections import Counter
from collections.abc import Container
from dataclasses import dataclass, field
from typing import Final

from cute_logger.common.rate_limit import rate_limited

from ...runtime import clock
from .pairs import Pair, whole_name

logger = logging.getLogger(__name__)

PAIRS_MAX: Final = 10_000
"""Number of pairs whose losses are remembered, besides those that have a series."""
RECENT_S: Final = 3_600.0
"""Time for which a loss is shown after the group has moved on."""
PERIOD_S: Final = 60.0
LINES_MAX: Final = 20
"""Number of log lines in `PERIOD_S`, each for another pair. Further losses are logged later."""


@dataclass(slots=True)
class _RecentLoss:
    records: int = 0
    partitions: set[str] = field(default_factory=set)
    expires_at: float = 0.0


class GroupLosses:
    """Every node remembers recent losses. Only the leader counts and logs them, so each once."""

    def __init__(self, exported: Container[Pair]) -> None:
        self._exported = exported
        self.totals = Counter[Pair]()
        """Lost records since this node took over from another leader."""
        self.recent: dict[Pair, _RecentLoss] = {}
        self._unlogged = Counter[Pair]()
        self._unnamed_records = 0
        self._logged: set[Pair] = set()
        """The pairs that have had their line in this period."""
        self._period_ends_at = 0.0

    def add(self, group: str, position_name: str, records: int, *, is_leader: bool) -> None:
        pair = Pair(group, whole_name(position_name))
        if len(self.recent) >= PAIRS_MAX and pair not in self.recent and pair not in self._exported:
            self._unnamed_records += records if is_leader else 0
            return
        loss = self.recent.setdefault(pair, _RecentLoss())
        loss.records += records
        loss.partitions.add(position_name)
        loss.expires_at = clock.now() + RECENT_S
        if not is_leader:
            return
        self.totals[pair] += records
        if pair in self._unlogged or len(self._unlogged) < PAIRS_MAX:
            self._unlogged[pair] += records
        else:
            self._unnamed_records += records

    def forget(self, group: str, position_name: str) -> None:
        """Drop the counts of a removed position; its pending line is still logged."""
        if self.recent or self.totals:
            pair = Pair(group, whole_name(position_name))
            self.recent.pop(pair, None)
            self.totals.pop(pair, None)

    def flush(self) -> None:
        """Log the pending losses as far as the rate allows; called at least every second."""
        if clock.now() >= self._period_ends_at:
            self._begin_period()
        for pair in list(self._unlogged):
            if len(self._logged) >= LINES_MAX:
                break
            if pair not in self._logged:
                self._logged.add(pair)
                facts = pair._asdict() | {"records": self._unlogged.pop(pair)}
                logger.warning("a group lost unread records", extra=facts)
        if self._unnamed_records:
            facts = rate_limited(records=self._unnamed_records)
            logger.warning("further groups lost unread records", extra=facts)
            self._unnamed_records = 0

    def _begin_period(self) -> None:
        now = clock.now()
        self._period_ends_at = now + PERIOD_S
        self._logged.clear()
        self.recent = {pair: loss for pair, loss in self.recent.items() if loss.expires_at > now}
        if len(self.totals) > PAIRS_MAX:
            for pair in self.totals.keys() - self.recent.keys():
                if pair not in self._exported:
                    del self.totals[pair]
