"""The data folder of a stopped node, open for inspection. Nothing in it is changed or created.

The lock is shared with other inspections. While it is held no node starts, so nothing half-written
is reported. A folder without a lock file, such as a copy, is inspected without the lock.
"""

from __future__ import annotations

import posixpath
from collections.abc import Iterator
from contextlib import ExitStack
from typing import Self

from ..errors import Damaged, WrongFormat
from ..filesystem import FileSystem, file_size
from ..folder.data_folder import (
    ASIDE_SUFFIX,
    FORMAT_NAME,
    FORMAT_TEXT,
    LOCK_NAME,
    LOG_END_NAME,
    NODE_NAME,
    check_format,
    read_small,
)
from ..folder.node_mark import FORMAT, NodeMark, decode_mark
from ..mark_file import MarkFile
from ..wal.end_mark import EndMark, LogEnd
from .findings import Finding
from .read_only import READ_ONLY_FILES


class StoppedFolder:
    """A data folder under a shared lock; `open` makes one."""

    def __init__(self, path: str, files: FileSystem, held: ExitStack) -> None:
        self.path = path
        self.wal_folder = f"{path}/wal"
        self.streams_folder = f"{path}/streams"
        self.files = files
        self.mark: NodeMark | None = None
        """The contents of the file `node`; None if it cannot be read."""
        self.findings: list[Finding] = []
        """Errors in the files `node` and `format`, and remarks on data that was set aside."""
        self._held = held

    @classmethod
    def open(cls, path: str, files: FileSystem = READ_ONLY_FILES) -> StoppedFolder:
        """Lock the folder and read the files `format` and `node`.

        Raises FolderLocked while a node runs on it, WrongFormat if it is another version's or not a
        data folder, OSError.
        """
        path = posixpath.normpath(path)
        if not files.exists(f"{path}/{FORMAT_NAME}"):
            raise WrongFormat(path, _why_not_data_folder(files, path))
        with ExitStack() as held:
            if files.exists(f"{path}/{LOCK_NAME}"):
                held.callback(files.lock(f"{path}/{LOCK_NAME}").close)
            folder = cls(path, files, held)
            folder.findings += folder._read_marks()
            folder._held = held.pop_all()
        return folder

    def stream_folder(self, number: int) -> str:
        return f"{self.streams_folder}/{number:010d}"

    def relative(self, path: str) -> str:
        """Return `path` relative to the data folder."""
        return path.removeprefix(f"{self.path}/")

    def list_inside(self, path: str) -> list[str]:
        """Return the names in a subfolder; none if it is missing."""
        return self.files.listdir(path) if self.files.exists(path) else []

    def size_of(self, path: str) -> int:
        """Return the length of a file; 0 if it is not there."""
        return file_size(self.files, path) if self.files.exists(path) else 0

    def known_log_end(self) -> LogEnd | None:
        """Return the write-ahead log's end mark; None if the folder's disk id is unknown."""
        if self.mark is None:
            return None
        file = MarkFile(self.files, f"{self.path}/{LOG_END_NAME}")
        return EndMark(file, self.mark.disk_id).read()

    def _read_marks(self) -> Iterator[Finding]:
        files, path = self.files, self.path
        mark_path = f"{path}/{NODE_NAME}"
        try:
            self.mark = decode_mark(read_small(files, mark_path))
        except (ValueError, FileNotFoundError, RecursionError) as error:
            try:
                check_format(files, path)
            except Damaged as damage:
                yield Finding(damage.path, 0, damage.reason)
            yield Finding(mark_path, 0, f"cannot read the node's identity: {error}")
            return
        if self.mark.format != FORMAT:
            reason = f"expected data format {FORMAT}, got {self.mark.format}"
            raise WrongFormat(path, reason)
        if read_small(files, f"{path}/{FORMAT_NAME}") != FORMAT_TEXT:
            yield Finding(f"{path}/{FORMAT_NAME}", 0, "invalid format file")
        if self.mark.is_moving:
            reason = "damaged data is being set aside: the next start will finish this"
            yield Finding(mark_path, 0, reason, is_damage=False)
        if self.mark.rollback:
            reason = (
                f"the disk was rolled back, and its node has not rejoined: {self.mark.rollback}"
            )
            yield Finding(mark_path, 0, reason, is_damage=False)
        for name in files.listdir(path):
            if name.endswith(ASIDE_SUFFIX):
                reason = "set aside as damaged until all data is fetched again: not checked"
                yield Finding(f"{path}/{name}", 0, reason, is_damage=False)

    def close(self) -> None:
        self._held.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *error: object) -> None:
        self.close()


def _why_not_data_folder(files: FileSystem, path: str) -> str:
    inside = [name for name in files.listdir(path) if files.exists(f"{path}/{name}/{FORMAT_NAME}")]
    if inside:
        return f"not a data folder, but these subfolders are: {', '.join(inside)}"
    return f'not a data folder: the file "{FORMAT_NAME}" is missing'
