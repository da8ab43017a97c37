"""Sizes and ages of offset ranges, from a stream's segment table alone."""

from __future__ import annotations

import math
from collections.abc import Iterator

from ...state import settings
from ...state.segment_table import SegmentRow
from ...state.stream import Stream


def records_between(stream: Stream, start: int, end: int) -> int:
    """Count the retained records in `[start, end)`; in a part of a compacted segment, pro rata."""
    start = max(start, stream.log_start_offset)
    if not (stream.is_compacted or stream.cleaned_until):
        return max(0, end - start)
    overlaps = _overlaps(stream, start, end)
    return sum(math.ceil(row.count * covered / span) for row, covered, span in overlaps)


def retention_used(stream: Stream, offset: int, age_ms: int) -> float:
    """Return the largest share of a retention limit that the records from `offset` on take.

    `age_ms` is the time since the first of them was appended.
    """
    config = stream.config
    if not stream.has_retention or not settings.has_delete_policy(config):
        return 0.0
    if settings.is_immutable(config):
        return 0.0
    shares = [0.0]
    if (limit := stream.number("retention.ms")) >= 0:
        shares.append(age_ms / max(1, limit))
    if (limit := stream.number("retention.records")) >= 0:
        shares.append(records_between(stream, offset, stream.next_offset) / max(1, limit))
    if (limit := stream.number("retention.bytes")) >= 0:
        overlaps = _overlaps(stream, offset, stream.next_offset)
        unread_bytes = sum(row.size_bytes * covered / span for row, covered, span in overlaps)
        shares.append(unread_bytes / max(1, limit))
    return max(shares)


def estimated_age_ms(stream: Stream, offset: int, log_ms: int) -> int:
    """Estimate a record's age as if its segment had grown evenly; 0 at the stream's end."""
    row = stream.segments.row_at(offset)
    if row is None:
        return 0
    intervals = row.end_offset - row.base_offset - 1 or 1
    since_first_ms = (row.last_at - row.first_at) * (offset - row.base_offset) // intervals
    return max(1, log_ms - row.first_at - since_first_ms)


def _overlaps(stream: Stream, start: int, end: int) -> Iterator[tuple[SegmentRow, int, int]]:
    """Yield each segment in `[start, end)`, its number of offsets there, and that of all."""
    for row in stream.segments:
        if row.base_offset >= end:
            return
        first = max(row.base_offset, row.first_offset)
        covered = min(end, row.end_offset) - max(start, first)
        if covered > 0:
            yield row, covered, row.end_offset - first
