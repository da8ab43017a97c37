"""Whether this node serves, as its health reports tell the other nodes."""

from __future__ import annotations

import math

from ....common.health.model import StalledWork
from ...model.cluster_status import CatchUpReport, Service
from ...model.metrics import Counters
from ...raft.core import RaftCore
from ...runtime import clock
from ...streams.repair.repairs import Repairs
from .reception import Reception
from .rollbacks import Rollbacks


class ServiceWatch:
    """Tracks whether this node, as the leader, refuses appends or lets them wait."""

    def __init__(
        self,
        core: RaftCore,
        repairs: Repairs,
        measures: Counters,
        reception: Reception,
        rollbacks: Rollbacks,
    ) -> None:
        self.reception = reception
        self.refuses_appends = False
        self.handover_reason: str | None = None
        self.links_are_full = False
        self.stalled_work: list[StalledWork] = []
        self.catch_up_missing_bytes = 0
        self.catch_up: CatchUpReport | None = None
        self._core = core
        self._repairs = repairs
        self._measures = measures
        self._rollbacks = rollbacks
        self._applied_index, self._applied_at = 0, math.inf
        """The leader's last progress while it has entries in flight; otherwise infinity."""

    def poll(self, now: float) -> None:
        self.reception.poll(now)
        applied = self._core.applied_index()
        if not self._core.is_leader or applied == self._core.journal.last_index:
            self._applied_at = math.inf
        elif applied != self._applied_index or self._applied_at == math.inf:
            self._applied_index, self._applied_at = applied, now

    def report(self, links_us: dict[str, int | None]) -> Service:
        return Service(
            unrepaired_places=self._repairs.unrepaired_count,
            refuses_appends=self.refuses_appends,
            append_wait_ms=int(max(0.0, clock.now() - self._applied_at) * 1000),
            has_caught_up=self._core.synced,
            links_us=links_us,
            disk_is_full=self._core.disk_is_full,
            handover_reason=self.handover_reason,
            links_are_full=self.links_are_full,
            has_stalled_work=bool(self.stalled_work),
            catch_up_missing_bytes=self.catch_up_missing_bytes,
            system_memory_bytes=self._measures.system_memory_bytes,
            anonymous_memory_bytes=self._measures.anonymous_memory_bytes,
            memory_high_ms=self._measures.memory_high_ms,
            catch_up=self.catch_up,
            keeps_readers=self.reception.keeps_readers,
            is_receiving=self.reception.is_receiving,
            rollback_reason=self._rollbacks.reason,
            has_rejoined=self._rollbacks.has_rejoined,
        )
