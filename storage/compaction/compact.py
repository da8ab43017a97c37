"""Compact a log: keep only the newest record of each key.

A cluster does the same in steps between other work (`replication/streams/compaction`): the
leader decides, and every node makes the same segments.
"""

from __future__ import annotations

from .bitmap import BitmapReader
from .merge import Merge, swap
from .planner import PlannedMerge, Planner
from .source import CompactableLog

KEYS_MAX = 500_000
"""The most distinct keys that one compaction tracks: 100 MB of memory at most."""
_PIECE_BYTES = 256 * 1024


def compact(
    log: CompactableLog,
    *,
    cleaned_until: int = 0,
    tombstones_below: int = 0,
    keys_max: int = KEYS_MAX,
) -> int:
    """Keep only the newest record of each key in the sealed segments, at its offset.

    Returns the offset below which every key occurs once. Pass it as `cleaned_until` to the next
    call, which then scans only newer records. A call tracks at most `keys_max` keys, and stops at
    the first key beyond that. Records without a key stay. Tombstones stay too, for readers that
    have seen the deleted record, except those below `tombstones_below`, an offset that an earlier
    call returned.

    Each new segment replaces old ones atomically and durably: a crash leaves the old ones or the
    new one. `Log.remove_trimmed` removes the old files. Blocks; raises what `Log.read` and
    `Log.sync` raise.
    """
    sealed = log.sealed_segments()
    if not sealed:
        return cleaned_until
    planner = Planner(
        log,
        cleaned_until=cleaned_until,
        end_offset=max(cleaned_until, sealed[-1].next_offset),
        tombstones_below=min(tombstones_below, cleaned_until),
        keys_max=keys_max,
        segment_bytes_max=log.segment_bytes_max,
    )
    while planner.scan(_PIECE_BYTES) is not None:
        pass
    while (step := planner.evaluate(_PIECE_BYTES)) is not None:
        _, planned = step
        if planned is not None:
            _merge(log, planned)
    return max(cleaned_until, planner.below)


def _merge(log: CompactableLog, planned: PlannedMerge) -> None:
    merge, bitmap = Merge(log, planned.run), BitmapReader(planned.bitmap)
    try:
        while merge.made is None:
            merge.step(_PIECE_BYTES, bitmap)
    except BaseException:
        merge.abandon()
        raise
    swap(log, planned.run, merge.made)
