"""Recovery of a log at open: determine what its files hold, and truncate a torn tail.

With a checkpoint (`cut_to_known_durable`), everything beyond its lengths is dropped, and nothing
within them may be missing. Without (`recover_last`), only the last segment can be torn, since a
stand-alone log syncs a segment before it begins the next; that one is walked from its beginning.

In that walk a bad batch with no good one after it is a torn tail: never synced, so it is truncated.
A bad batch with a good one after it is damage: nothing is truncated. The good one is searched for
byte by byte, because the bad one's size cannot be trusted. A torn batch may carry whole batches
inside its records (a log kept in a log), so a batch found counts only if its offset could follow
here.
"""

from __future__ import annotations

import logging
from collections.abc import Sequence
from contextlib import closing

from ..batches.batch import BATCH_HEADER_SIZE, MAGIC, VERSION
from ..errors import CorruptBatch, Damaged
from ..filesystem import FileSystem, file_size
from ..segments.names import SegmentName, index_path, store_path
from ..segments.offset_index import START, IndexEntry, read_entries
from ..segments.segment import Segment
from ..segments.store import Store
from ..segments.walk import Walk

_logger = logging.getLogger(__name__)

_SEARCH_CHUNK_BYTES = 1024 * 1024
_MARK = MAGIC.to_bytes(2, "little") + bytes([VERSION])
_MARK_POSITION = 4


def stored_sizes(
    files: FileSystem, folder: str, names: Sequence[SegmentName]
) -> list[tuple[int, int]]:
    """Return (base offset, size in bytes) of each segment's data file."""
    return [(name.base_offset, file_size(files, store_path(folder, *name))) for name in names]


def without_replaced(
    files: FileSystem, folder: str, names: Sequence[SegmentName], interval: int
) -> list[SegmentName]:
    """Return the segments of a stand-alone log, without those that compaction has replaced.

    A compacted segment gets its name only when it is complete and durable, so the name alone
    commits it. Raises Damaged if it is incomplete anyway.
    """
    ranges = [
        (name, _end_offset(files, folder, name, interval)) for name in names if name.generation
    ]
    return [
        name
        for name in names
        if not any(
            other.base_offset <= name.base_offset < end and other.generation > name.generation
            for other, end in ranges
        )
    ]


def _end_offset(files: FileSystem, folder: str, name: SegmentName, interval: int) -> int:
    """Return a sealed segment's end offset, by scanning from its last offset index entry."""
    path, hints = store_path(folder, *name), index_path(folder, *name)
    store = Store.open(files, path, is_durable=True)
    try:
        try:
            entries = read_entries(files, hints) if files.exists(hints) else []
            return _scan_end_offset(store, name, entries[-1] if entries else START, interval)
        except ValueError, CorruptBatch:
            return _scan_end_offset(store, name, START, interval)
    except CorruptBatch as error:
        raise Damaged(path, error.position, error.reason) from error
    finally:
        store.close()


def _scan_end_offset(store: Store, name: SegmentName, start: IndexEntry, interval: int) -> int:
    walk = Walk(name.base_offset, start, interval)
    walk.run(store)
    return walk.next_offset


def cut_to_known_durable(
    files: FileSystem,
    folder: str,
    segments: Sequence[tuple[SegmentName, int]],
    *,
    fills: bool,
) -> list[int]:
    """Truncate each segment to its known-durable length; return the base offsets of padded ones.

    If a store is missing or too short, raises Damaged before anything is truncated, or, with
    `fills`, pads it with zeros, which are damage like any other. Nothing is synced: after a power
    loss the checkpoint is the same, and so is the truncation.
    """
    others, filled = [], []
    for name, size in segments:
        path = store_path(folder, *name)
        found = file_size(files, path) if files.exists(path) else None
        if found is None or found < size:
            damage = _incomplete(path, found, size)
            if not fills:
                raise damage
            if size:  # a snapshot brings no file for an empty segment
                reason = str(damage)
                _logger.warning("segment is incomplete: %s", reason, extra={"reason": reason})
                filled.append(name.base_offset)
        if found != size:
            others.append((path, size))
    for path, size in others:
        is_missing = not files.exists(path)
        with closing(files.open(path, create=is_missing)) as file:
            if is_missing:
                # The name first: a process that finds the right length appends without this sync.
                files.sync_folder(folder)
            file.truncate(size)
    return filled


def check_known_durable(
    files: FileSystem, folder: str, segments: Sequence[tuple[SegmentName, int]]
) -> None:
    """Raise Damaged if a store is missing, or shorter than its known-durable length."""
    for name, size in segments:
        path = store_path(folder, *name)
        found = file_size(files, path) if files.exists(path) else None
        if found is None or found < size:
            raise _incomplete(path, found, size)


def _incomplete(path: str, found: int | None, size: int) -> Damaged:
    where = "missing" if found is None else "truncated"
    return Damaged(path, found or 0, f"file is {where}: expected {size} durable bytes")


def recover_last(
    files: FileSystem, folder: str, name: SegmentName, interval: int, *, repairs: bool = True
) -> Segment:
    """Open the last segment of a stand-alone log, without its torn tail if it has one.

    The tail is truncated if `repairs`, and otherwise ignored: it may be a write in flight.
    Raises Damaged if a good batch follows a bad one; nothing is truncated then.
    """
    store = Store.open(files, store_path(folder, *name), is_durable=False)
    try:
        walk = Walk(name.base_offset, START, interval)
        try:
            walk.run(store)
        except CorruptBatch as error:
            _check_is_tail(store, walk, error)
            if repairs:
                _truncate_tail(store, walk)
            else:
                store.ignore_from(walk.position)
    except BaseException:
        store.close()
        raise
    return Segment.from_scan(files, folder, name, interval, store=store, walk=walk)


def _check_is_tail(store: Store, walk: Walk, error: CorruptBatch) -> None:
    good = _find_valid_batch(store, walk.position, walk.next_offset)
    if good is not None:
        reason = f"{error.reason}; a valid batch follows at byte {good}"
        raise Damaged(store.path, walk.position, reason) from error


def _truncate_tail(store: Store, walk: Walk) -> None:
    size = store.size - walk.position
    _logger.warning(
        "truncated the torn tail of %s: removed %d bytes, with any records from offset %d on",
        store.path,
        size,
        walk.next_offset,
        extra={"path": store.path, "position": walk.position, "cut": size},
    )
    store.cut(walk.position)


def _find_valid_batch(store: Store, position: int, due_offset: int) -> int | None:
    """Return the position of the first valid batch from `position` on that fits this log.

    A batch fits if its base offset is plausible after `due_offset`; see `_is_valid_successor`.
    Returns None if there is no such batch.
    """
    start = position
    while start + BATCH_HEADER_SIZE <= store.size:
        chunk = store.read_at(start, _SEARCH_CHUNK_BYTES)
        mark = chunk.find(_MARK, _MARK_POSITION)
        while mark >= 0:
            candidate = start + mark - _MARK_POSITION
            if _is_valid_successor(store, candidate, due_offset, candidate - position):
                return candidate
            mark = chunk.find(_MARK, mark + 1)
        # The next chunk begins early enough to include a marker that straddles the boundary.
        start += max(1, len(chunk) - _MARK_POSITION - len(_MARK) + 1)
    return None


def _is_valid_successor(store: Store, position: int, due_offset: int, distance: int) -> bool:
    """Return whether `position` holds a valid batch whose offset fits `distance` corrupt bytes.

    A record takes more than a byte, so those bytes held fewer than `distance` offsets.
    """
    try:
        batch = store.batch_at(position)
    except CorruptBatch:
        return False
    return distance == 0 or 0 < batch.base_offset - due_offset < distance
