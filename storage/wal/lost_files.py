"""Detection of segment files that another program has deleted, emptied or replaced."""

from __future__ import annotations

from contextlib import closing

from ..filesystem import FileSystem
from .segment import has_frame, segment_path


def find_lost_segments(
    files: FileSystem, folder: str, sequences: range, written_at: int
) -> list[int]:
    """Return the `sequences` whose files are missing, in ascending order. Blocks; raises OSError.

    The newest segment is open, so writes succeed whatever happens to its name. It also counts as
    lost if the file of that name lacks the frame that was written at the position `written_at`.
    """
    *sealed, newest = sequences
    lost = [sequence for sequence in sealed if not files.exists(segment_path(folder, sequence))]
    try:
        with closing(files.open(segment_path(folder, newest))) as file:
            is_intact = has_frame(file, written_at)
    except FileNotFoundError:
        is_intact = False
    return lost if is_intact else [*lost, newest]
