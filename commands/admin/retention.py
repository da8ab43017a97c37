"""An estimate of the records that new settings allow a stream to remove.

Retention removes whole segments, whose bounds clients do not know. So the estimate counts all
records beyond the new limits, although those in the newest segments stay longer. Nor do clients
know the records' sizes, so for `retention.bytes` the estimate can also be too low.
"""

from __future__ import annotations

import time
from typing import TYPE_CHECKING

from ...client.errors import OffsetTrimmed
from ...client.partitions import first_partition
from ...replication.state.settings import POLICY, RETENTION, has_compact_policy, has_delete_policy
from .losses import Removal

if TYPE_CHECKING:
    from ...client import AsyncClient, StreamInfo
    from ...replication.model.types import StreamConfig


def affects_retention(changes: StreamConfig) -> bool:
    return any(name in changes for name in (POLICY, *RETENTION))


def removes_more(config: StreamConfig, changes: StreamConfig) -> bool:
    """Return whether `changes` enable compaction, or set or lower a limit, now or for later."""
    changed = {**config, **changes}
    return _gains_compaction(config, changed) or bool(_lowered_limits(config, changed))


async def estimate_removal(
    client: AsyncClient, partition: StreamInfo, changes: StreamConfig
) -> Removal:
    """Return the records beyond the limits that `changes` lower; all if they enable compaction."""
    config = {**partition.config, **changes}
    start, end = partition.log_start_offset, partition.high_watermark
    if _gains_compaction(partition.config, config):
        return Removal(partition, end)
    before, is_upper_bound = start, True
    for name, limit in _lowered_limits(partition.config, config).items():
        if name == "retention.records":
            first_kept = end - limit
        elif name == "retention.bytes":
            first_kept = end - (end - start) * limit // max(1, partition.bytes)
            is_upper_bound = start == end or partition.bytes <= limit
        else:
            first_kept = await _first_appended_since(client, partition, time.time() * 1000 - limit)
        before = max(before, first_kept)
    return Removal(partition, before, is_upper_bound)


def _gains_compaction(old: StreamConfig, new: StreamConfig) -> bool:
    return has_compact_policy(new) and not has_compact_policy(old)


def _lowered_limits(old: StreamConfig, new: StreamConfig) -> dict[str, int]:
    old_limits = _limits(old)
    return {
        name: limit
        for name, limit in _limits(new).items()
        if name not in old_limits or limit < old_limits[name]
    }


def _limits(config: StreamConfig) -> dict[str, int]:
    """Return the retention settings that are in effect."""
    if not has_delete_policy(config):
        return {}
    return {name: int(config[name]) for name in RETENTION if config.get(name, -1) != -1}


async def _first_appended_since(client: AsyncClient, partition: StreamInfo, since: float) -> int:
    """Bisect by append time, since retention ignores the timestamps that producers set."""
    low, high = partition.log_start_offset, partition.high_watermark
    if (partition.last_timestamp or 0) < since:
        return high
    probe = low  # usually nothing is too old, which this first probe shows
    while low < high:
        try:
            page = await client.read_page(
                first_partition(partition.name), probe, limit=1, append_time=True
            )
            is_older = any((record.append_time or 0) < since for record in page.records)
        except OffsetTrimmed:
            is_older = True
        if is_older:
            low = probe + 1
        else:
            high = probe
        probe = (low + high) // 2
    return low
