"""Removes the data that a repaired node had set aside, in steps of the streams thread."""

from __future__ import annotations

from collections.abc import Generator, Iterator
from contextlib import suppress
from typing import Final

from cute_logger.storage.filesystem import FileSystem
from cute_logger.storage.folder.data_folder import ASIDE_SUFFIX, DataFolder

STEP_REMOVALS: Final = 32


def end_repair_steps(files: FileSystem, folder: DataFolder) -> Generator[None, None, None]:
    """Remove the former streams, and then end the repair. A restart continues the removal."""
    for count, _ in enumerate(_remove_streams(files, folder.streams_folder + ASIDE_SUFFIX), 1):
        if count % STEP_REMOVALS == 0:
            yield
    folder.end_repair()


def _remove_streams(files: FileSystem, path: str) -> Iterator[None]:
    with suppress(FileNotFoundError):  # the operator may delete them too
        for name in filter(str.isdecimal, files.listdir(path)):
            yield from _remove_tree(files, f"{path}/{name}")


def _remove_tree(files: FileSystem, path: str) -> Iterator[None]:
    """Remove a file, a link, or a folder with its contents; yield after each removal."""
    try:
        files.remove(path)  # first, so that no link is followed
    except (IsADirectoryError, PermissionError):  # macOS reports a folder with the latter
        for name in files.listdir(path):
            yield from _remove_tree(files, f"{path}/{name}")
        files.remove_folder(path)
    yield
