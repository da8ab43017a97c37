"""A node's internal metrics: cheap enough to be always on, and read on demand."""

from __future__ import annotations

import math
from bisect import bisect_left
from collections import deque
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from typing import Final, Literal, NamedTuple, TypeAlias, get_args

from ..runtime import clock

FLUSH_BOUNDS_S: Final = (0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 1.0)

DerivedWork: TypeAlias = Literal["index", "compaction", "jobs", "conversion"]
"""Work that is computed from stored records, and whose failure must not stop the node."""

RECENT_S: Final = 60.0
"""Age up to which a duration counts as recent."""
RECENT_MAX: Final = 1000
"""Maximum number of recent durations that are kept."""


class Durations:
    """A histogram of durations, with the recent ones kept for quantiles."""

    def __init__(self, bounds_s: Sequence[float]) -> None:
        self.bounds_s = bounds_s
        """Upper bounds of the buckets: inclusive, ascending, in seconds; infinity is implied."""
        self.sum_s = 0.0
        self._counts = [0] * (len(bounds_s) + 1)
        self._recent: deque[tuple[float, float]] = deque(maxlen=RECENT_MAX)
        """Pairs of end time and duration."""

    @classmethod
    def merge_recent(cls, parts: Sequence[Durations]) -> Durations:
        """Return the recent durations of all `parts`, for quantiles; the result has no buckets."""
        pairs: list[tuple[float, float]] = []
        for part in parts:
            pairs += part._recent
        merged = cls(())
        merged._recent.extend(sorted(pairs))
        return merged

    def add(self, seconds: float, count: int = 1) -> None:
        self._counts[bisect_left(self.bounds_s, seconds)] += count
        self.sum_s += seconds * count
        self._recent.extend([(clock.now(), seconds)] * count)

    def recent(self, share: float, within_s: float = RECENT_S) -> float | None:
        """Return the quantile `share` (below 1) of the recent durations; None if there are none."""
        now = clock.now()
        while self._recent and self._recent[0][0] < now - RECENT_S:
            self._recent.popleft()
        seconds = sorted(seconds for at, seconds in self._recent if at >= now - within_s)
        return seconds[int(share * len(seconds))] if seconds else None

    def cumulative_buckets(self) -> Iterator[tuple[float, int]]:
        """Yield each bucket's upper bound with its cumulative count, ending with infinity."""
        count = 0
        for bound_s, inside in zip((*self.bounds_s, float("inf")), self._counts, strict=True):
            count += inside
            yield bound_s, count


class Throttling(NamedTuple):
    """The periods in which the process's own work used up a quota of less than a core."""

    exhausted_s: float = 0.0
    """Total length of those periods."""
    stopped_s: float = 0.0
    """Time for which the quota can have stopped a single operation."""


@dataclass(frozen=True, slots=True)
class CpuLimit:
    """The process's CPU limit, and its recent effects, from `engine/health/cpu_watch.py`."""

    cores: float = math.inf
    throttled_share: float = 0.0
    """Share of the periods under this limit in which the quota ran out."""
    throttling: tuple[Throttling, ...] = (Throttling(), Throttling())
    """The throttling within each of `flush_times.HORIZONS_S`, also under an earlier limit."""

    @property
    def millicores(self) -> int:
        """The limit in thousandths of a core; 0 if there is none."""
        return 0 if self.cores == math.inf else max(1, round(self.cores * 1000))


@dataclass(slots=True)
class Counters:
    """Counters since the process started. Changed on the event loop only."""

    started_at: float = field(default_factory=lambda: clock.now())
    """Start of the process, by `clock.now`."""
    open_files: int | None = None
    file_limit: int | None = None
    """Number of files that the process may open; None if it was not looked up."""
    system_memory_bytes: int | None = None
    """Memory that the system allows the process; None if that is unknown."""
    anonymous_memory_bytes: int | None = None
    """Resident memory that no file backs; None if that is unknown."""
    memory_high_ms: int | None = None
    """Time for which the anonymous memory has been close to `system_memory_bytes`."""
    cpu_limit: CpuLimit | None = None
    """None if the limit was not looked up, as in a simulation."""
    cpu_periods: int = 0
    """Number of periods of a CPU limit in which the process's control group ran."""
    cpu_throttled_periods: int = 0
    flushes: Durations = field(default_factory=lambda: Durations(FLUSH_BOUNDS_S))
    """Durations of writes of the write-ahead log, with their fdatasync."""
    flushed_bytes: int = 0
    slow_leader_transfers: int = 0
    checkpoints: int = 0
    checkpoint_s: float | None = None
    """Duration of the last checkpoint."""
    repaired_bytes: int = 0
    """Bytes written by repairs to replace damaged data."""
    scrubbed_bytes: int = 0
    """Bytes read in the background to look for damage."""
    compacted_bytes: int = 0
    """Bytes read by compaction, to plan and to merge."""
    compaction_written_bytes: int = 0
    """Bytes of the segments that compaction wrote on this node."""
    compactions: int = 0
    """Number of compaction runs (merges of consecutive segments) performed on this node."""
    compaction_removed_records: int = 0
    compaction_s: float = 0.0
    """Total duration of compaction's steps, including their wait for the streams' worker thread."""
    damaged_checkpoints: int = 0
    """Number of checkpoints that were found damaged and rewritten."""
    derived_work_errors: dict[DerivedWork, int] = field(
        default_factory=lambda: dict.fromkeys(get_args(DerivedWork), 0)
    )
    """Number of errors that affected one record, stream or index, by kind of work."""


@dataclass(frozen=True, slots=True)
class DamagedPlace:
    """Bytes of a stream that cannot be read here, and are fetched from another node."""

    stream: str | None
    """Name of the stream; None if it was deleted meanwhile."""
    segment: int
    """Base offset of the segment."""
    position: int
    """Position in the segment's file of the first damaged batch."""
    offset: int
    """Offset of the first damaged batch."""
    reason: str
    """Description of the damage."""
    copies: dict[str, str]
    """State of each other node's copy when it was last asked, by node."""


@dataclass(frozen=True, slots=True)
class Vitals:
    """A replica's current metrics, besides its `ClusterStatus`."""

    measures: Counters
    wal_pending_bytes: int
    """Bytes in the write-ahead log's buffer that are not durable yet."""
    waiting_bytes: int
    """Bytes of appends that are queued or uncommitted, on the leader."""
    disk_free_bytes: int | None
    """Free space on the data disk; None before it is first measured."""
    disk_is_short: bool
    disk_is_full: bool
    disk_full_in_ms: int | None
    """Time until space is low, if the disk keeps filling as it has for hours; else None."""
    stream_count: int
    record_count: int
    """Number of records ever appended to the streams, removed ones included."""
    stream_bytes: int
    damaged_places: int
    unrepaired_places: int
    """Number of damaged ranges for which no other node has had a good copy so far."""
    cached_bytes: int
    """Bytes of batches kept in memory for readers."""
    cache_hits: int
    """Number of batch reads served from memory."""
    cache_misses: int
    """Number of batch reads that went to a file."""
    is_compacting: bool
    """True while this node leads a compaction pass."""
    compactions_waiting: int
    """Number of committed compactions still to be applied to this node's files."""
    group_count: int
    removed_jobs: dict[str, int]
    """Number of jobs whose records were removed before they were done, by reason."""
