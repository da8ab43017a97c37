"""An estimate of the records that new settings allow a partition to remove.

`cute stream alter` and the web UI both show it. Retention removes whole segments, but the estimate
counts all records beyond the new limits, although those in the newest segments stay longer. It
takes all records to be of one size, so for `retention.bytes` it can also be too low.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, NamedTuple, Protocol, TypeAlias

from ..replication.state.settings import RETENTION, has_compact_policy, has_delete_policy

if TYPE_CHECKING:
    from ..replication.model.types import StreamConfig

AppendTime: TypeAlias = Callable[[int], Awaitable[float]]
"""A function from an offset to the append time of the next record, in ms.

It returns 0 if the offset was trimmed, and infinity if no record follows.
"""


class Partition(Protocol):
    """A partition's description, from a node or from a client."""

    @property
    def config(self) -> StreamConfig: ...
    @property
    def log_start_offset(self) -> int: ...
    @property
    def high_watermark(self) -> int: ...
    @property
    def bytes(self) -> int: ...
    @property
    def last_timestamp(self) -> int | None: ...


class Estimate(NamedTuple):
    before: int
    """Offset below which records may be removed."""
    is_upper_bound: bool = True
    """False if later records may be removed too."""


def removes_more(config: StreamConfig, changes: StreamConfig) -> bool:
    """Return whether `changes` enable compaction, or set or lower a limit, now or for later."""
    return enables_compaction(config, changes) or bool(lowered_limits(config, changes))


def enables_compaction(config: StreamConfig, changes: StreamConfig) -> bool:
    return has_compact_policy({**config, **changes}) and not has_compact_policy(config)


def lowered_limits(config: StreamConfig, changes: StreamConfig) -> dict[str, int]:
    """Return the retention settings that `changes` lower, or put into effect."""
    old_limits = _limits(config)
    return {
        name: limit
        for name, limit in _limits({**config, **changes}).items()
        if name not in old_limits or limit < old_limits[name]
    }


async def estimate(
    partition: Partition, changes: StreamConfig, append_time: AppendTime, now_ms: float
) -> Estimate:
    """Return the records beyond the limits that `changes` lower; all if they enable compaction."""
    start, end = partition.log_start_offset, partition.high_watermark
    if enables_compaction(partition.config, changes):
        return Estimate(end)
    before, is_upper_bound = start, True
    for name, limit in lowered_limits(partition.config, changes).items():
        if name == "retention.records":
            first_kept = end - limit
        elif name == "retention.bytes":
            first_kept = end - (end - start) * limit // max(1, partition.bytes)
            is_upper_bound = start == end or partition.bytes <= limit
        else:
            first_kept = await _first_appended_since(partition, append_time, now_ms - limit)
        before = max(before, first_kept)
    return Estimate(before, is_upper_bound)


def _limits(config: StreamConfig) -> dict[str, int]:
    """Return the retention settings that are in effect."""
    if not has_delete_policy(config):
        return {}
    return {name: int(config[name]) for name in RETENTION if config.get(name, -1) != -1}


async def _first_appended_since(partition: Partition, append_time: AppendTime, since: float) -> int:
    """Bisect by append time, since retention ignores the timestamps that producers set."""
    low, high = partition.log_start_offset, partition.high_watermark
    if (partition.last_timestamp or 0) < since:
        return high
    probe = low  # usually nothing is too old, which this first probe shows
    while low < high:
        if await append_time(probe) < since:
            low = probe + 1
        else:
            high = probe
        probe = (low + high) // 2
    return low
