"""Size and time limits of a simulated node, lowered so that rare events happen every second."""

from __future__ import annotations

from cute_logger.replication.config import Limits

LIMITS = Limits(
    entry_bytes=8 << 10,
    uncommitted_bytes=128 << 10,
    unwritten_bytes=32 << 10,
    cache_bytes=16 << 10,
    wal_segment_bytes=24 << 10,
    wal_cache_bytes=8 << 10,
    wal_retain_bytes=32 << 10,
    wal_retain_s=4.0,
    log_catchup_bytes_per_s=256 << 10,
    checkpoint_bytes=24 << 10,
    checkpoint_s=2.0,
    checkpoint_after_trim_s=0.5,
    retention_period_s=1.0,
    scrub_pause_s=2.0,
    compaction_period_s=0.5,
    compaction_bytes_per_s=1 << 20,
    compaction_keys_max=5,
)
"""Limits so small that segments roll, caches overflow and checkpoints happen every second."""
