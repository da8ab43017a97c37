"""Retention: which records a stream no longer has to keep.

Only the leader evaluates it, periodically, and proposes the result as a `TrimStream`. Replicas trim
only by that entry, so this logic may change between versions. Whole segments are removed, oldest
first, so a stream keeps up to one segment more than its settings require. The newest segment is
removed only by age, when all its records are too old: an idle stream ends up empty.

Age is the log time since the append, regardless of wall clocks and timestamps. Log time stops while
there is no leader, so records are then kept longer.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from . import settings as policy
from .commands import TrimStream
from .segment_table import SegmentRow
from .stream import Stream

RECENT_MS = 6 * 3_600_000
"""Span of log time over which a stream's growth is measured."""


def due_trims(
    streams: Iterable[Stream], now_ms: int, *, by_age: bool = True
) -> Iterator[TrimStream]:
    """Yield a trim for each stream that exceeds its retention at log time `now_ms`.

    Without `by_age`, age limits are ignored.
    """
    for stream in streams:
        if not (stream.has_retention and stream.segments.size_bytes):
            continue
        before = retention_start(stream, now_ms, by_age=by_age)
        if before > stream.log_start_offset:
            yield TrimStream(stream.name, before, now_ms, stream.id, trimmed_until=0)


def retention_start(stream: Stream, now_ms: int, *, by_age: bool = True) -> int:
    """Return the offset below which nothing has to be kept at log time `now_ms`."""
    age_ms_max = stream.number("retention.ms") if by_age else -1
    before = stream.log_start_offset
    newest = stream.segments.newest() if len(stream.segments) == 1 else None
    if newest is not None and not 0 <= age_ms_max < now_ms - newest.last_at:
        return before  # the case of most small streams, which are checked every few seconds
    if not policy.has_delete_policy(stream.config) or policy.is_immutable(stream.config):
        return before
    bytes_min = stream.number("retention.bytes")
    records_min = stream.number("retention.records")
    left_bytes = stream.segments.size_bytes
    left_records = stream.segments.count
    for segment in stream.segments:
        left_bytes -= segment.size_bytes
        left_records -= segment.count
        is_old = 0 <= age_ms_max < now_ms - segment.last_at
        is_surplus = 0 <= bytes_min <= left_bytes or 0 <= records_min <= left_records
        is_newest = segment.end_offset == stream.next_offset
        if not (is_old or (is_surplus and not is_newest)):
            break
        before = max(before, segment.end_offset)
    return before


def next_expiry(streams: Iterable[Stream], now_ms: int) -> float:
    """Return the first log time after `now_ms` at which a segment exceeds its `retention.ms`."""
    expiries = (
        row.last_at + age_ms_max + 1
        for stream in streams
        if (age_ms_max := stream.number("retention.ms")) >= 0
        for row in stream.segments
    )
    return min((at for at in expiries if at > now_ms), default=float("inf"))


def growth_limits(streams: Iterable[Stream], now_ms: int) -> Iterator[tuple[float, float]]:
    """Yield (seconds until retention stops its growth, bytes per second) for growing streams.

    Streams that retention does not limit, or limits already, are left out.
    """
    for stream in streams:
        if not policy.has_delete_policy(stream.config) or policy.is_immutable(stream.config):
            continue
        pace = sum(_recent_bytes(row, now_ms) for row in stream.segments) / RECENT_MS
        ends_ms = [*_times_to_limits(stream, now_ms, pace)] if pace else []
        if ends_ms and min(ends_ms) > 0:
            yield min(ends_ms) / 1000, pace * 1000


def _times_to_limits(stream: Stream, now_ms: int, pace: float) -> Iterator[float]:
    """Yield the ms until each retention limit is reached, at a growth of `pace` bytes per ms."""
    segments = stream.segments
    if (age_ms_max := stream.number("retention.ms")) >= 0:
        yield next(iter(segments)).last_at + age_ms_max - now_ms
    if (bytes_min := stream.number("retention.bytes")) >= 0:
        yield (bytes_min - segments.size_bytes) / pace
    if (records_min := stream.number("retention.records")) >= 0:
        yield (records_min / max(1, segments.count) - 1) * segments.size_bytes / pace


def _recent_bytes(row: SegmentRow, now_ms: int) -> float:
    """Estimate the bytes appended to the segment in the last `RECENT_MS`, at a constant rate."""
    recent_ms = row.last_at - max(row.first_at, now_ms - RECENT_MS)
    if recent_ms < 0:
        return 0.0
    return row.size_bytes * (recent_ms + 1) / (row.last_at - row.first_at + 1)
