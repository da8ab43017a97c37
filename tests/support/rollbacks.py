"""The marks in a node's data folder, and ways to take the end from its write-ahead log."""

from __future__ import annotations

import os
from pathlib import Path

from cute_logger.replication.raft.commit_marks import CommitMarks
from cute_logger.storage.filesystem import OS_FILES
from cute_logger.storage.folder.data_folder import COMMITS_NAME, LOG_END_NAME, NODE_NAME
from cute_logger.storage.folder.node_mark import decode_mark
from cute_logger.storage.mark_file import MarkFile
from cute_logger.storage.wal.end_mark import EndMark, LogEnd
from cute_logger.storage.wal.segment import segment_path

_PADDING_MAX = 7


def disk_id_of(folder: Path) -> str:
    return decode_mark((folder / NODE_NAME).read_bytes()).disk_id


def stored_marks(folder: Path) -> CommitMarks:
    return CommitMarks.decode(MarkFile(OS_FILES, str(folder / COMMITS_NAME)).read())


def marked_end(folder: Path) -> LogEnd:
    return EndMark(MarkFile(OS_FILES, str(folder / LOG_END_NAME)), disk_id_of(folder)).read()


def _last_marked_byte(folder: Path) -> tuple[Path, int]:
    """Drop whatever follows the end mark; return the file and a position in its last frame.

    A kill can leave a later flush, which would mark that frame as durable.
    """
    end = marked_end(folder)
    path = Path(segment_path(str(folder / "wal"), end.sequence))
    for later in [each for each in path.parent.glob("*.wal") if each > path]:
        later.unlink()
    os.truncate(path, end.position)
    return path, end.position - _PADDING_MAX - 1


def cut_last_write(folder: Path) -> None:
    os.truncate(*_last_marked_byte(folder))


def flip_last_write(folder: Path) -> None:
    path, position = _last_marked_byte(folder)
    data = bytearray(path.read_bytes())
    data[position] ^= 1
    path.write_bytes(data)


def delete_newest_file(folder: Path) -> None:
    path, _ = _last_marked_byte(folder)
    path.unlink()
