"""The search for a partly sent file among those files of its folder that nobody has named."""

from __future__ import annotations

import os
import re
from collections import defaultdict
from collections.abc import Container, Iterable, Iterator
from contextlib import suppress
from functools import cached_property
from typing import Final

from ..platforms.log_files import Writers
from .files import DISTINCT_BYTES, DISTINCT_HEADS, FileChanged, Listed, LogFile
from .identity import holds
from .positions import Position, Positions

_TIME_STEP_S: Final = 2
"""Precision with which a copy keeps a modification time, at worst."""
_SCANS_MAX: Final = 3
"""Most listings in one search for copies. In a busy folder, some file vanishes during each."""
_VARYING: Final = re.compile(r"\d+|\.gz$")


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

    def copy(self, position: Position, writers: Writers) -> LogFile | None:
        """Return the longest finished copy of a position's file."""
        if position.offset < DISTINCT_BYTES:
            return None
        copies = [
            file
            for file in self._by_head.get(position.heads[DISTINCT_HEADS - 1], ())
            if _holds(file, position)
            and not any(_holds(file, each) for each in self._positions.in_inode(file.inode))
            and not file.has_writer(writers)
        ]
        return max(copies, key=LogFile.length, default=None)

    def unsent_after(self, rotated: LogFile) -> Iterator[str]:
        """Yield the paths of later files without a position, whose names differ only in numbers."""
        shape = _VARYING.sub("", rotated.listed.path)
        for path in sorted(self._paths.values()):
            is_other = rotated.listed.path not in (path, path.removesuffix(".gz"))
            is_alike = is_other and _VARYING.sub("", path) == shape
            if is_alike and (file := self._read(path, rotated.written_at)) and file.heads():
                candidates = self._positions.resembling(file)
                if not any(_holds(file, each) for each in candidates):
                    yield path

    @cached_property
    def _by_head(self) -> dict[int, list[LogFile]]:
        found = defaultdict(list)
        for file in self._recent_files():
            if len(file.heads()) >= DISTINCT_HEADS:
                found[file.heads()[DISTINCT_HEADS - 1]].append(file)
        return found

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


def _holds(file: LogFile, position: Position) -> bool:
    try:
        return holds(file, position)
    except OSError:
        return False
