"""Opening a log: its list of segments comes from a checkpoint, or from the files alone.

`recovery.py` decides what the files hold. The `load_` functions also repair the files; the
`view_` functions give the same list, and change no store.
"""

from __future__ import annotations

import posixpath
from collections.abc import Callable, Sequence
from typing import TypeAlias

from ..errors import Damaged, DamagedBatch
from ..segments.names import SegmentName, remove_new, segment_names, store_path
from ..segments.offset_index import POSITION_MAX
from ..segments.segment import Segment
from .recovery import (
    check_known_durable,
    cut_to_known_durable,
    recover_last,
    stored_sizes,
    without_replaced,
)
from .segment_list import SegmentList
from .state import LogState

OnDamage: TypeAlias = Callable[[DamagedBatch], None]

_CHECKPOINTED_UNSYNCED_MAX = 8
"""The most sealed segments of a checkpointed log that may stay unsynced, and therefore open."""


def prepare_folder(segments: SegmentList, *, is_durable: bool) -> None:
    """Create the folder if it is missing; remove an earlier process's unfinished segments."""
    files, folder = segments.files, segments.folder
    if not files.exists(folder):
        files.make_folder(folder)
    remove_new(files, folder, files.listdir(folder))
    if not is_durable:
        _mark_parent_dirty(segments)


def _mark_parent_dirty(segments: SegmentList) -> None:
    # An earlier process may have made the folder, and ended before its name was durable.
    segments.unsynced_folders.append(posixpath.dirname(segments.folder.rstrip("/")) or ".")


def load_segments(segments: SegmentList) -> tuple[int, int]:
    """Load `segments` from the folder's files, without a checkpoint.

    Returns the log start and end offsets. Raises Damaged.
    """
    files, folder, interval = segments.files, segments.folder, segments.interval_bytes
    there = segment_names(files.listdir(folder))
    names = without_replaced(files, folder, there, interval)
    segments.remove_others(names)
    return _list_segments(segments, names, repairs=True)


def view_segments(segments: SegmentList, stores: Sequence[str]) -> tuple[int, int]:
    """Do what `load_segments` does for the files named `stores`, without repairing them."""
    files, folder, interval = segments.files, segments.folder, segments.interval_bytes
    _mark_parent_dirty(segments)
    names = without_replaced(files, folder, segment_names(stores), interval)
    return _list_segments(segments, names, repairs=False)


def _list_segments(
    segments: SegmentList, names: Sequence[SegmentName], *, repairs: bool
) -> tuple[int, int]:
    files, folder, interval = segments.files, segments.folder, segments.interval_bytes
    # What an earlier process wrote may exist only in the page cache.
    segments.mark_folder_dirty()
    if not names:
        return 0, 0
    sizes = stored_sizes(files, folder, names[:-1])
    segments.active = recover_last(files, folder, names[-1], interval, repairs=repairs)
    segments.register_sealed(names[:-1], sizes, names[-1].base_offset, {})
    return names[0].base_offset, segments.active.next_offset


def reload_active(segments: SegmentList, base_offset: int, end_offset: int) -> None:
    """Load the active segment after an interrupted write, if that has left one.

    Raises Damaged, with nothing truncated, unless it has all records below `end_offset`.
    """
    files, folder, interval = segments.files, segments.folder, segments.interval_bytes
    if base_offset == end_offset and not files.exists(store_path(folder, base_offset)):
        return
    name = SegmentName(base_offset)
    active = segments.active = recover_last(files, folder, name, interval, repairs=False)
    if active.next_offset < end_offset:
        reason = f"expected the segment to reach offset {end_offset}, got {active.next_offset}"
        raise Damaged(active.path, active.size, reason)
    if active.size < active.file_size():
        active.close()
        segments.active = recover_last(files, folder, name, interval)


def load_known_durable(
    segments: SegmentList, known_durable: LogState, on_damage: OnDamage | None
) -> tuple[int, int]:
    """List the known-durable segments, remove all others; return the log start and end offset.

    Raises Damaged. With `on_damage` a short file is filled with zeros instead, and the callback
    receives the start of the damage.
    """
    segments.unsynced_max = _CHECKPOINTED_UNSYNCED_MAX
    files, folder, names = segments.files, segments.folder, known_durable.names()
    named = _named_sizes(known_durable)
    filled = cut_to_known_durable(files, folder, named, fills=on_damage is not None)
    if any(size == 0 for _, size in named):
        # A snapshot brings no file for an empty segment. An earlier process may have made it, and
        # ended before its name was durable.
        segments.mark_folder_dirty()
    segments.remove_others(names)
    _list_known_durable(segments, known_durable, names)
    if on_damage is not None:
        for base_offset in filled:
            if base_offset < known_durable.log_end_offset:
                _report_damage(segments.holding(base_offset), on_damage)
    return known_durable.log_start_offset, known_durable.log_end_offset


def view_known_durable(segments: SegmentList, known_durable: LogState) -> tuple[int, int]:
    """Do what `load_known_durable` does, but ignore later writes instead of removing them."""
    check_known_durable(segments.files, segments.folder, _named_sizes(known_durable))
    _list_known_durable(segments, known_durable, known_durable.names())
    return known_durable.log_start_offset, known_durable.log_end_offset


def _named_sizes(state: LogState) -> list[tuple[SegmentName, int]]:
    return [(name, size) for name, (_, size) in zip(state.names(), state.segments, strict=True)]


def _list_known_durable(
    segments: SegmentList, known_durable: LogState, names: Sequence[SegmentName]
) -> None:
    if not names:
        return
    *sealed, (active_offset, active_size) = known_durable.segments
    segments.active = Segment.open(
        segments.files,
        segments.folder,
        names[-1],
        segments.interval_bytes,
        next_offset=known_durable.log_end_offset,
        tolerates_damage=True,
        size=active_size,
    )
    seams = {each.base_offset: each for each in known_durable.compacted}
    segments.register_sealed(names[:-1], sealed, active_offset, seams)


def _report_damage(segment: Segment, on_damage: OnDamage) -> None:
    """Report where the damage begins in a segment that was filled with zeros."""
    try:
        segment.check(0, POSITION_MAX)
    except DamagedBatch as damage:
        on_damage(damage)
