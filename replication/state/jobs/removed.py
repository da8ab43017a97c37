"""Reports of jobs whose records were removed before they were done.

Not replicated: the reports differ between nodes, so no command's result may depend on them.
"""

from __future__ import annotations

import logging
from dataclasses import asdict, replace
from typing import Final, TypeAlias

from cute_logger.common.removed_jobs import CAUSES, RemovedJobs

logger = logging.getLogger(__name__)

RECENT_S: Final = 3_600.0
"""Time for which the cluster's status lists a removal."""
RECENT_MAX: Final = 100
"""Maximum number of removals that the cluster's status lists."""

_Reports: TypeAlias = dict[tuple[str, str, str], RemovedJobs]
"""Reports by group, stream and reason."""


class RemovalReports:
    """Reports of jobs removed before they were done, pending delivery to operators and workers."""

    def __init__(self) -> None:
        self.totals: dict[str, int] = dict.fromkeys(CAUSES, 0)
        """Number of removed jobs by reason, since this node opened its data folder."""
        self._for_workers: _Reports = {}
        self._for_log: _Reports = {}
        self.recent: _Reports = {}
        """The removals of the last `RECENT_S`, oldest first."""
        self._logged_at: dict[tuple[str, str, str], float] = {}

    def report_to_operator(self, removed: RemovedJobs) -> None:
        """Count a removal, and queue it for the node's log."""
        self.totals[removed.reason] += removed.count
        _merge(self._for_log, removed)
        _merge(self.recent, removed)

    def report_to_workers(self, removed: RemovedJobs) -> None:
        """Queue a removal for the next response to a worker of its group."""
        _merge(self._for_workers, removed)

    def report_to_both(self, removed: RemovedJobs) -> None:
        self.report_to_operator(removed)
        self.report_to_workers(removed)

    def has_for_workers(self, group: str, stream: str) -> bool:
        return any((group, stream, reason) in self._for_workers for reason in self.totals)

    def take_for_workers(self, group: str, stream: str) -> list[RemovedJobs]:
        """Return and forget the removals that no worker of the group has been sent."""
        if not self._for_workers:
            return []
        found = (self._for_workers.pop((group, stream, reason), None) for reason in self.totals)
        return [each for each in found if each is not None]

    def forget(self, group: str, stream: str) -> None:
        """Drop the reports on a deleted job queue; those queued for the log are still logged."""
        for reason in self.totals:
            self._for_workers.pop((group, stream, reason), None)
            self.recent.pop((group, stream, reason), None)

    def flush(self, now: float, *, is_leader: bool) -> None:
        """Log the queued removals, one line per group, stream and reason.

        A follower discards its reports for workers: the leader delivers its own.
        """
        if not is_leader:
            self._for_workers.clear()
        queued, self._for_log = self._for_log, {}
        for key, removed in queued.items():
            logger.warning(str(removed), extra=asdict(removed))
            self._logged_at[key] = now
        current = [key for key in self.recent if now - self._logged_at[key] < RECENT_S]
        self.recent = {key: self.recent[key] for key in current[-RECENT_MAX:]}
        self._logged_at = {key: self._logged_at[key] for key in self.recent}


def _merge(reports: _Reports, new: RemovedJobs) -> None:
    """Add `new` to the report with the same key, which becomes the newest."""
    key = new.group, new.stream, new.reason
    if (old := reports.pop(key, None)) is not None:
        start, end = min(old.start, new.start), max(old.end, new.end)
        new = replace(new, start=start, end=end, count=old.count + new.count)
    reports[key] = new
