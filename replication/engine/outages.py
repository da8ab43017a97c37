"""Outages, and the grace period after one, in which holders can renew their expired leases.

Log time passes while nothing can be committed, so leases expire although their holders keep trying.
Every node watches for such gaps, since any may lead next. A new term does not show them: a frozen
leader keeps its term, and a thawed follower first receives old heartbeats.
"""

from __future__ import annotations

from collections import deque
from typing import Final, NamedTuple

from ..raft.core import RaftCore
from ..runtime import clock
from ..state.jobs.queue import JobQueue
from ..state.machine import StateMachine
from .health.clocks import Clocks

OUTAGE_S: Final = 2.0
"""Shortest time without a working leader that is an outage. An ordinary failover takes less."""
OUTAGE_HEARTBEATS: Final = 4
"""The same in heartbeat periods, if that is longer."""
GRACE_S: Final = 5.0
"""Time with a working leader in which a client gives up on a silent node, pauses and retries."""
RECHECK_S: Final = 0.1
"""Time for which the result of a search through a queue's leases is reused."""
MARGIN_MS: Final = 250
"""Time by which a command may enter the log later than the check that allowed it."""
_OUTAGES_MAX: Final = 5
"""Number of later outages that end a grace period too: on very slow disks, each commit is one."""


class _Outage(NamedTuple):
    began_at: float
    """Its start, by `clock.now`."""
    grace_until_s: float
    """The value of `Outages._worked_s` at which its grace period ends."""


class Outages:
    """This node's recent outages, and the leases that they reserve for their holders."""

    def __init__(self, core: RaftCore, machine: StateMachine, clocks: Clocks) -> None:
        self._core = core
        self._machine = machine
        self._clocks = clocks
        self._worked_at = clock.now()
        """The latest time at which the cluster is known to have had a working leader."""
        self._worked_s = 0.0
        """Total time with a working leader."""
        self._term = 0
        self._applied_index = machine.applied_index
        self._recent: deque[_Outage] = deque(maxlen=_OUTAGES_MAX)
        """The outages whose grace period has not ended, oldest first."""
        self._first_new_lease = 0
        """Id of the first lease since the last outage or election."""
        self._searched: dict[JobQueue, bool] = {}
        """Results of `reserves_jobs` from the last `RECHECK_S`."""
        self._searched_until = 0.0

    def poll(self, now: float) -> None:
        """Record whether the cluster works, and begin or end grace periods."""
        if now >= self._searched_until:
            self._searched.clear()
            self._searched_until = now + RECHECK_S
        term = self._core.term()
        is_committing = self._is_committing(term)
        self._applied_index = self._machine.applied_index
        worked_at = self._core.quorum_heard_at()
        if not is_committing or worked_at <= self._worked_at:
            return
        is_outage = self._is_outage(worked_at)
        if is_outage:
            self._recent.append(_Outage(self._worked_at, self._worked_s + GRACE_S))
        if is_outage or self._term != term:
            self._first_new_lease = self._machine.groups.meta().next_lease
        else:
            self._worked_s += worked_at - self._worked_at
        self._worked_at = worked_at
        self._term = term
        while self._recent and self._recent[0].grace_until_s <= self._worked_s:
            self._recent.popleft()

    def _is_committing(self, term: int) -> bool:
        """Return whether the log is applied, or apply has advanced since the last poll."""
        if self._machine.applied_term != term:
            return False
        applied_index = self._machine.applied_index
        return applied_index > self._applied_index or applied_index >= self._core.journal.last_index

    def _is_outage(self, until: float) -> bool:
        shortest_s = max(OUTAGE_S, OUTAGE_HEARTBEATS * self._core.timing.append_period_s)
        return until - self._worked_at > shortest_s

    @property
    def is_active(self) -> bool:
        """True during an outage and its grace period."""
        return bool(self._recent) or self._is_outage(clock.now())

    def reserves_lease(self, lease: int, expires_at: int) -> bool:
        """Return whether an expired lease must not be passed on yet."""
        return self.is_active and lease < self._lease_limit() and expires_at in self._expiries()

    def reserves_jobs(self, queue: JobQueue) -> bool:
        """Return whether `reserves_lease` holds for any job in `queue`."""
        if not self.is_active:
            return False
        if queue not in self._searched or clock.now() >= self._searched_until:
            limit = self._lease_limit()
            expiries = self._expiries()
            self._searched[queue] = any(
                job.lease < limit and job.free_at in expiries for job in queue.leased_jobs()
            )
        return self._searched[queue]

    def _lease_limit(self) -> int:
        """Return the id below which leases are older than the end of the outage."""
        if self._is_outage(clock.now()) or self._term != self._core.term():
            return self._machine.groups.meta().next_lease
        return self._first_new_lease

    def _expiries(self) -> range:
        """Return the times on the lease clock from the start of the outage until now."""
        began_at = self._recent[0].began_at if self._recent else self._worked_at
        now_ms = self._machine.groups.now(self._clocks.log_ms())
        return range(now_ms - int((clock.now() - began_at) * 1000), now_ms + MARGIN_MS)
