"""Trims that a client requests, as opposed to those of retention."""

from __future__ import annotations

import asyncio
import time
from contextlib import suppress
from typing import Final

from cute_logger.replication.api.reads import Reads
from cute_logger.replication.errors import ReplicationError
from cute_logger.replication.replica import Replica
from cute_logger.storage.errors import StorageError

_SEARCH_S_MAX: Final = 2.0
"""Time limit of the search for the newest removed timestamp."""


async def trim(
    replica: Replica,
    name: str,
    before: int,
    stream_id: str | None = None,
    *,
    if_stream_id: str | None = None,
    timeout_s: float,
) -> int:
    """Call `Writes.trim` with the time up to which the stream will lack records."""
    trimmed_until = None
    # A trim frees space, so it must succeed even if the records are slow to read, or damaged.
    with suppress(ReplicationError, StorageError, OSError):
        async with asyncio.timeout(min(_SEARCH_S_MAX, timeout_s / 2)):
            trimmed_until = await _time_after(replica.reads, name, before)
    return await replica.writes.trim(
        name,
        before,
        stream_id,
        if_stream_id=if_stream_id,
        trimmed_until=trimmed_until,
        timeout_s=timeout_s,
    )


async def _time_after(reads: Reads, name: str, end: int) -> int:
    """Return the first time, in ms, that is later than all records below the offset `end`.

    It is the present at most, or one record from a fast clock would block all reads by time.
    """
    high = int(1000 * time.time()) + 1
    last = await reads.record_at(name, end - 1)
    low = probe = 1 if last is None else max(1, last.timestamp + 1)  # right if timestamps ascend
    while low < high:
        if await reads.find_timestamp(name, probe) < end:
            low = probe + 1
        else:
            high = probe
        probe = (low + high) // 2
    return high
