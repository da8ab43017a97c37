"""Removes the data that a repaired node had set aside, in steps of the streams thread."""

from __future__ import annotations

from collections.abc import Generator, Iterator
from contextlib import suppress
from typing import Final

from cute_logger.storage.filesystem import FileSystem
from cute_logger.storage.folder.data_folder import ASIDE_SUFFIX, DataFolder

from ...raft.members import Config

STEP_REMOVALS: Final = 32


def is_established(applied: Config | None, folder: DataFolder) -> bool:
    """Return whether the applied members include this disk, and it no longer awaits promotion."""
    member = applied.get(folder.node_id) if applied is not None else None
    return member is not None and member.disk_id == folder.disk_id and not member.becomes_voter


def obsolete_streams_folder(folder: DataFolder) -> str:
    return f"{folder.streams_folder}.obsolete"


def end_repair_steps(files: FileSystem, folder: DataFolder) -> Generator[None]:
    """End the repair, and remove the former streams.

    The first step ends the repair and leaves no `*.damaged`. Otherwise a node that stops during the
    removal would take its complete data for a partial copy.
    """
    damaged = folder.streams_folder + ASIDE_SUFFIX
    obsolete = obsolete_streams_folder(folder)
    if files.exists(damaged):
        if files.exists(obsolete):  # left by an earlier repair
            files.remove_folder(obsolete)
        files.rename(damaged, obsolete)
    folder.end_repair()
    yield from remove_obsolete_steps(files, folder)


def remove_obsolete_steps(files: FileSystem, folder: DataFolder) -> Generator[None]:
    """Remove the former streams of a repair that has ended; may be repeated after a restart."""
    for count, _ in enumerate(_remove_streams(files, obsolete_streams_folder(folder)), 1):
        if count % STEP_REMOVALS == 0:
            yield


def _remove_streams(files: FileSystem, path: str) -> Iterator[None]:
    with suppress(FileNotFoundError):  # the operator may delete them too
        for name in filter(str.isdecimal, files.listdir(path)):
            yield from _remove_tree(files, f"{path}/{name}")
    with suppress(FileNotFoundError):
        files.remove_folder(path)


def _remove_tree(files: FileSystem, path: str) -> Iterator[None]:
    """Remove a file, a link, or a folder with its contents; yield after each removal."""
    try:
        files.remove(path)  # first, so that no link is followed
    except IsADirectoryError, PermissionError:  # macOS reports a folder with the latter
        for name in files.listdir(path):
            yield from _remove_tree(files, f"{path}/{name}")
        files.remove_folder(path)
    yield
