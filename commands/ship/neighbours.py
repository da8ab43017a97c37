"""The search for a log's generations among those files of its folder that nobody has named."""

from __future__ import annotations

import os
import re
from collections import defaultdict
from collections.abc import Container, Iterable
from contextlib import suppress
from functools import cached_property
from typing import Final

from ..platforms.log_files import Writers
from .files import DISTINCT_BYTES, DISTINCT_HEADS, FileChanged, Listed, LogFile, namesakes
from .identity import holds, is_part_of
from .positions import Position, Positions

_TIME_STEP_S: Final = 2
"""Precision with which a copy keeps a modification time, at worst."""
_SCANS_MAX: Final = 3
"""Most listings in one search for copies. In a busy folder, some file vanishes during each."""
_VARYING: Final = re.compile(r"\d+")


def by_folder(positions: Iterable[Position]) -> dict[str, list[Position]]:
    folders = defaultdict(list)
    for position in positions:
        folders[os.path.dirname(os.fsdecode(position.path))].append(position)
    return folders


class Neighbours:
    """The readable files of a folder that are not being sent. Methods raise FileChanged."""

    def __init__(
        self,
        folder: str,
        wanted: list[Position],
        sent: Container[tuple[int, int]],
        positions: Positions,
    ) -> None:
        """`wanted` are the positions to look for, and `sent` the keys of the files to leave out."""
        self._positions = positions
        self._since = min(each.written_at for each in wanted) - _TIME_STEP_S
        self._folder, self._sent = folder, sent
        self._paths: dict[str, str] = {}
        """Paths by the number of their inode."""
        self._scan()

    def _scan(self) -> None:
        with suppress(OSError), os.scandir(self._folder) as entries:
            files = (each for each in entries if each.is_file(follow_symlinks=False))
            self._paths = {str(each.inode()): each.path for each in files}

    def renamed(self, position: Position) -> LogFile | None:
        """Return the position's own file, whatever it is called now."""
        path = self._paths.get(position.inode.partition("-")[0])
        file = self._read(path, since=0) if path else None
        return file if file and file.inode == position.inode and _holds(file, position) else None

    def copy(
        self, position: Position, writers: Writers, successor: LogFile | None
    ) -> LogFile | None:
        """Return the longest finished copy of a position's file.

        `successor` has replaced that file and begins alike. It may be an edited form, so only a
        gzip file that is named after the log, and has other lines, shows a rotation.
        """
        if position.offset >= DISTINCT_BYTES and not successor:
            alike = self._by_head.get(position.heads[DISTINCT_HEADS - 1], [])
        else:
            alike = self._named_after(os.path.basename(os.fsdecode(position.path)))
        copies = [
            file
            for file in alike
            if _holds(file, position)
            and (not successor or (file.is_gzip and not file.is_prefix_of(successor)))
            and not any(_holds(file, each) for each in self._positions.in_inode(file.inode))
            and not file.has_writer(writers)
        ]
        return max(copies, key=LogFile.length, default=None)

    def named_like(self, rotated: LogFile, position: Position, since: float) -> list[LogFile]:
        """Return the unsent generations of a position's log that are named like `rotated`.

        Files that were last written before `since` are left out. A short app-1.log.gz is too little
        evidence that app-2.log is a generation as well.
        """
        name = os.fsdecode(position.name)
        stem = os.path.splitext(os.path.basename(name))[0]
        shape = _shape(rotated.basename, stem)
        is_weak = position.offset < DISTINCT_BYTES and bool(namesakes(rotated.basename))
        own = [each for each in self._positions.by_id.values() if each.name == position.name]
        found = []
        for path in sorted(self._paths.values()):
            is_other = rotated.listed.path not in (path, path.removesuffix(".gz"))
            if not is_other or _shape(os.path.basename(path), stem) != shape:
                continue
            if is_weak and not namesakes(os.path.basename(path)):
                continue
            file = self._read(path, since)
            with suppress(OSError):
                if file and file.heads() and self._adopt(file, name, own):
                    found.append(file)
        return found

    def _adopt(self, file: LogFile, name: str, own: list[Position]) -> bool:
        """Open a file as a generation of the log `name`, unless it is sent or found in another way.

        A file that continues a position takes its path, since few bytes identify no copy.
        """
        alike = [*self._positions.in_inode(file.inode), *self._positions.resembling(file), *own]
        if any(_lacks_last_lines(file, each) for each in alike):
            return False
        path = file.listed.path
        if held := [each for each in alike if each.offset and _holds(file, each)]:
            position = max(held, key=lambda each: each.offset)
            if (
                position not in own
                or position.inode == file.inode
                or position.offset == file.length()
            ):
                return False
            path = os.fsdecode(position.path)
        file.keep_open()
        file.listed = Listed(path, name, is_sibling=True, version=file.version)
        return True

    def _named_after(self, name: str) -> list[LogFile]:
        """Return the files that are named after a log, unless another log's name is closer."""
        return [
            file
            for file in self._by_namesake.get(name, ())
            if not any(
                len(other) > len(name) and os.path.exists(os.path.join(self._folder, other))
                for other in namesakes(file.basename)
            )
        ]

    @cached_property
    def _by_namesake(self) -> dict[str, list[LogFile]]:
        found = defaultdict(list)
        for file in self._recent_files:
            for name in namesakes(file.basename):
                found[name].append(file)
        return found

    @cached_property
    def _by_head(self) -> dict[int, list[LogFile]]:
        found = defaultdict(list)
        for file in self._recent_files:
            if len(file.heads()) >= DISTINCT_HEADS:
                found[file.heads()[DISTINCT_HEADS - 1]].append(file)
        return found

    @cached_property
    def _recent_files(self) -> list[LogFile]:
        """Return the files that may be copies. One that vanishes may have got another name."""
        for _ in range(_SCANS_MAX):
            files = []
            for path in self._paths.values():
                with suppress(FileChanged):
                    files.append(self._read(path, self._since))
            if len(files) == len(self._paths):
                break
            self._scan()
        return [*filter(None, files)]

    def _read(self, path: str, since: float) -> LogFile | None:
        """Return a file with its beginning read; None if it was last written before `since`."""
        try:
            status = os.stat(path)
            if (key := (status.st_dev, status.st_ino)) in self._sent or status.st_mtime < since:
                return None
            file = LogFile(key, Listed(path, path))
            file.refresh()
            file.heads()
        except FileNotFoundError:
            raise FileChanged from None
        except OSError:
            return None
        return file


def _shape(basename: str, stem: str) -> list[str]:
    """Return a name without its numbers, except those in the log's own `stem`, as in web1."""
    return [_VARYING.sub("0", part) for part in basename.removesuffix(".gz").split(stem, 1)]


def _lacks_last_lines(file: LogFile, position: Position) -> bool:
    """Return whether the file was copied before the last lines of a position were written."""
    return file.written_at <= position.written_at and is_part_of(file, position)


def _holds(file: LogFile, position: Position) -> bool:
    try:
        return holds(file, position)
    except OSError:
        return False
