"""Tombstones wait for consumer groups, and a group that misses one is marked.

A tombstone expires `delete.retention.ms` after the pass that removed the values it deletes. The
leader keeps it for up to `TOMBSTONE_WAIT_MS` longer while a group that may know such a value has
not read it. If it is removed after all, apply marks that group's position (`Position.missed`), and
the group gets no lease until it accepts the loss, or is moved to the start or past the gap.

A reader with a cursor holds back nothing. It learns of the loss from `Stream.lost_tombstone`.

A topic that has routed a key keeps all its tombstones until its keys are checked (`key_marks.py`).
"""

from __future__ import annotations

from collections.abc import Iterator

from msgspec.structs import replace

from ...common.partitions import is_global_order, order_patterns
from ..model.patterns import compile_patterns
from .groups import GroupTable, first_unread
from .positions import MissedTombstones, Position, Row
from .settings import keeps_tombstones
from .stream import TOMBSTONE_WAIT_MS, LostTombstone, Stream


def removable_below(stream: Stream, groups: GroupTable, now_ms: int, partitions: int) -> int:
    """Return the offset below which a pass may remove tombstones, at log time `now_ms`.

    `partitions` is the number of partitions of the stream's topic.
    """
    if keeps_tombstones(stream.config, partitions):
        return 0
    expired = stream.tombstones_below(now_ms)
    overdue = stream.tombstones_below(now_ms - TOMBSTONE_WAIT_MS)
    if overdue == expired:
        return expired
    offsets = (_unread_from(stream, name, at) for _, name, at in _readers(stream, groups, now_ms))
    return max(overdue, min(expired, min(offsets, default=expired)))


def record_removal(
    stream: Stream, groups: GroupTable, offset: int, index: int, now_ms: int
) -> None:
    """Record that tombstones are removed, up to the one at `offset` and Raft index `index`."""
    stream.lost_tombstones_end = max(stream.lost_tombstones_end, offset + 1)
    # A group that started later has missed nothing: the deleted values were gone by then.
    started_by = groups.now(now_ms) - TOMBSTONE_WAIT_MS
    for group, name, position in [*_readers(stream, groups, now_ms)]:
        start = first_unread(name, position.offset or 0)
        end = 1 + (index if is_global_order(name) else offset)
        is_old = position.started_at is None or position.started_at <= started_by
        if start < end and is_old and position.missed is None:
            missed = MissedTombstones(stream.name, start, end)
            groups.position_table.put(group, name, replace(position, missed=missed))


def index_cleanings(stream: Stream, index: int) -> None:
    """Record that the stream's `cleanings` have all ended by the Raft entry at `index`."""
    known = stream.cleaning_indexes  # replaced rather than modified, since snapshots share it
    stream.cleaning_indexes = {until: known.get(until, index) for until, _ in stream.cleanings}


def record_lost_tombstone(stream: Stream, offset: int, index: int, removed_at: int) -> None:
    """Set `lost_tombstone` before `record_removal`, in the Raft entry at `removed_at`.

    The tombstone's values went with the first pass that covered it. A reader that began after that
    pass has no use for the tombstone, although it may still have been there.
    """
    if offset < stream.lost_tombstones_end:
        return  # each later run of a pass names it again
    passes = (at for until, at in stream.cleaning_indexes.items() if until > offset)
    earlier = stream.lost_tombstone or LostTombstone(0, 0)
    stream.lost_tombstone = LostTombstone(
        max(earlier.entry, index), max(earlier.cleaned_at, min(passes, default=removed_at))
    )


def begin_lost_tombstones(stream: Stream, index: int) -> None:
    """Bound what was not recorded before the Raft entry at `index`, which raises the level."""
    index_cleanings(stream, index)
    if stream.lost_tombstones_end:
        stream.lost_tombstone = LostTombstone(stream.segments.last_index, index)


def _readers(stream: Stream, groups: GroupTable, now_ms: int) -> Iterator[Row]:
    """Yield the positions, also on patterns, whose groups may have read some of the stream."""
    table, since_ms = groups.position_table, groups.since_ms(now_ms)
    patterns = (
        name for name in table.patterns if compile_patterns(order_patterns(name)).match(stream.name)
    )
    for name in stream.name, *patterns:
        for group, position in table.copy_of(name).items():
            if position.offset or (position.lease and groups.left_ms(position.lease, since_ms)):
                yield group, name, position


def _unread_from(stream: Stream, name: str, position: Position) -> int:
    """Return the position's offset in the stream; for a pattern, the start of its segment."""
    done = position.offset or 0
    if not is_global_order(name):
        return done
    unread = (row.base_offset for row in stream.segments if row.last_index > done)
    return next(unread, stream.next_offset)
