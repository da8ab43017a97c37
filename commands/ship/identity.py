"""Which position belongs to which file.

A file continues a position only if it has the same bytes before it. That alone proves little, since
files may begin alike. So a position stays with its inode, and passes to another file only once that
inode has lost those bytes, as after copytruncate or gzip.
"""

from __future__ import annotations

import os
from collections import defaultdict
from collections.abc import Sequence
from typing import Final

from msgspec.structs import replace

from .copies import Copies
from .files import (
    CHECKED_BYTES,
    DISTINCT_BYTES,
    FileChanged,
    LogFile,
    are_related,
    family,
    is_distinct_match,
    list_files,
    origins,
)
from .positions import Position, Positions

_COPYING_S: Final = 60
_LAST_WRITE_S: Final = 2
"""Time between the last read of a file and the last write to its copy."""
REWRITING_S: Final = 2


def assign(
    files: Sequence[LogFile], positions: Positions, copies: Copies
) -> dict[LogFile, Position | None]:
    """Return each file's position, or None for a new file; copies of other files are left out.

    `files` are in the order of their age. Raises FileChanged.
    """
    files = _without_twins(files)
    found: dict[LogFile, Position | None] = {}
    taken: set[str] = set()
    for file in files:
        free = (each for each in positions.in_inode(file.inode) if each.id not in taken)
        if first := next((each for each in free if holds(file, each)), None):
            found[file] = first
            taken.add(first.id)
    by_name = defaultdict(list)
    for file in files:
        by_name[file.basename].append(file)
    others = [each for each in files if each not in found and not _is_copy(each, by_name)]
    for inherit, heirs in ((_inherit, others), (_inherit_part, others[::-1])):
        for file in (each for each in heirs if each not in found):
            alike = positions.resembling(file, taken)
            if first := next(filter(None, (inherit(file, each) for each in alike)), None):
                found[file] = first
                taken.add(first.id)
    new = copies.without_copies([each for each in others if each not in found], found.keys())
    if others:
        _check_unchanged(found)
    return dict.fromkeys(new) | found


def _check_unchanged(found: dict[LogFile, Position | None]) -> None:
    """Raise FileChanged if a file was truncated meanwhile: its copy would have seemed new."""
    for file, position in found.items():
        file.refresh()
        if position and not holds(file, position):
            raise FileChanged


def holds(file: LogFile, position: Position) -> bool:
    """Return whether the file has the bytes before the position."""
    if position.finished == file.version[:2] and position.inode == file.inode:
        return True
    begins_alike = file.heads()[: len(position.heads)] == position.heads
    return begins_alike and file.checksum(position.offset) == position.checksum


def is_on_disk(position: Position, *, in_its_inode: bool = False) -> bool:
    """Return whether a position's file still exists, even if this command does not send it."""
    listing, _ = list_files([os.fsdecode(position.path), os.fsdecode(position.name)])
    for key, listed in listing.items():
        file = LogFile(key, listed)
        try:
            file.refresh()
            if (not in_its_inode or file.inode == position.inode) and holds(file, position):
                return True
        except OSError:
            return True  # it cannot be ruled out
    return False


def _is_rotation_of(file: LogFile, position: Position) -> bool:
    name = os.path.basename(os.fsdecode(position.path))
    if file.is_gzip or not file.is_listed:
        return are_related(file.basename, name)
    return name in origins(file.basename)


def _inherit(file: LogFile, position: Position) -> Position | None:
    """Return the position if its file was copied, compressed, moved or rewritten to `file`."""
    if not holds(file, position):
        return None
    path, is_rotation = os.fsdecode(position.path), _is_rotation_of(file, position)
    if is_rotation and (not file.is_listed or file.folder == os.path.dirname(path)):
        return position
    is_same_log = file.listed.name == os.fsdecode(position.name)
    if file.is_deleted and is_same_log and position.offset >= DISTINCT_BYTES:
        return position  # another process has continued in a copy
    is_likely = (
        is_rotation or file.listed.path == path or is_distinct_match(position.offset, file, path)
    )
    return position if is_likely and not is_on_disk(position, in_its_inode=True) else None


def _inherit_part(file: LogFile, position: Position) -> Position | None:
    """Return the end of a copy that lacks lines which were sent between copying and truncating."""
    if not is_part_of(file, position):
        return None
    path, age_s = os.fsdecode(position.path), position.written_at - file.written_at
    if _is_rotation_of(file, position):
        is_copy = age_s >= 0
    elif file.folder == os.path.dirname(path) and not are_related(
        file.basename, os.path.basename(path)
    ):
        is_slow = file.is_gzip or file.length() >= CHECKED_BYTES
        is_older = age_s >= -_LAST_WRITE_S if is_slow else age_s > 0
        is_copy = (
            is_older and not position.is_retired and is_distinct_match(file.length(), file, path)
        )
    else:
        return None
    if not file.is_unchanged():  # it was still being copied
        raise FileChanged
    if not is_copy or file.damage or is_on_disk(position, in_its_inode=True):
        return None
    end = file.length()
    return replace(position, offset=end, heads=file.heads(), checksum=file.checksum(end))


def is_part_of(file: LogFile, position: Position) -> bool:
    heads = file.heads()
    return bool(heads) and heads == position.heads[: len(heads)] and file.length() < position.offset


def is_being_rewritten(file: LogFile, positions: Positions) -> bool:
    """Return whether a new file has only just got the first part of its former content."""
    path = os.fsencode(file.listed.path)
    is_recent = file.idle_s < REWRITING_S
    return is_recent and any(
        each.path == path and is_part_of(file, each) for each in positions.resembling(file)
    )


def _is_copy(file: LogFile, by_name: dict[str, list[LogFile]]) -> bool:
    """Return whether rotation is copying or compressing another file to this one."""
    sources = [each for name in origins(file.basename) for each in by_name.get(name, ())]
    for source in [each for each in sources if each.folder == file.folder] or sources:
        if not (source.is_listed and file.is_prefix_of(source)):
            continue
        if file.basename == f"{source.basename}.gz":
            return True
        is_earlier_run = file.written_at < source.written_at and file.length() == source.length()
        if not is_earlier_run and (file.idle_s < _COPYING_S or file.length() >= DISTINCT_BYTES):
            return True
    return False


def _without_twins(files: Sequence[LogFile]) -> list[LogFile]:
    """Keep only one of a deleted file that is still open, and its copied or rewritten form.

    Either may have the position, since another process sees only the latter.
    """
    twins = set()
    relatives = defaultdict(list)
    for file in files:
        for name in family(file.basename):
            relatives[name].append(file)
    for deleted in (each for each in files if not each.is_listed):
        for file in (each for name in sorted(family(deleted.basename)) for each in relatives[name]):
            if file is deleted or file in twins or deleted in twins:
                continue
            if file.is_gzip or deleted.basename in origins(file.basename):
                if file.is_prefix_of(deleted):
                    twins.add(file)
            elif file.listed.path == deleted.listed.path and deleted.is_prefix_of(file):
                twins.add(deleted)
    return [each for each in files if each not in twins]
