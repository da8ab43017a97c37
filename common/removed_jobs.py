"""Jobs whose records were removed before they were done, as nodes report them to clients."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

TRIMMED: Final = "trimmed"
COMPACTED: Final = "compacted"
BEFORE_FIRST_WORKER: Final = "before_first_worker"
CAUSES: Final = {
    TRIMMED: "by retention or a trim",
    COMPACTED: "by compaction",
    BEFORE_FIRST_WORKER: "before the group's first worker started",
}
"""The message text for each value of `RemovedJobs.reason`."""


@dataclass(frozen=True, slots=True)
class RemovedJobs:
    """Jobs of one group and stream whose records were removed before they were done."""

    group: str
    stream: str
    reason: str
    """`trimmed`, by retention or a trim; `compacted`; or `before_first_worker`: the records were
    trimmed before the group had an offset in the stream."""
    start: int
    """Offset of the first removed job."""
    end: int
    """Offset after the last removed job. Other jobs in `[start, end)` may be done or still open."""
    count: int
    """Number of removed jobs."""

    def __str__(self) -> str:
        jobs = "1 unfinished job" if self.count == 1 else f"{self.count:,} unfinished jobs"
        return (
            f"{jobs} of group {self.group} removed {CAUSES.get(self.reason, self.reason)}: "
            f"offsets {self.start} to {self.end - 1} of stream {self.stream}"
        )
