"""Cold reads: WAL entries read from disk, for a lagging follower or at startup."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import closing
from dataclasses import dataclass

from ..errors import Damaged
from ..filesystem import File, FileSystem
from .extents import ExtentSlice
from .frame import Entry, FrameKind, Location, WalFrameReader, frame_size, read_seed
from .locations import Locations
from .segment import segment_path


@dataclass(frozen=True, slots=True)
class ColdRead:
    """A disk read planned on the WAL's event loop. It may run on any thread, at any time.

    All it reads was durable when it was planned, and segments only grow; so it returns the entries
    as they were then, even if they have been truncated or rewritten since.
    """

    files: FileSystem
    folder: str
    pieces: Sequence[ExtentSlice]
    bytes_max: int
    locations: Locations
    is_dropped: Callable[[int], bool]
    """A function that tells whether a segment was dropped: its file is gone, or reused."""

    def __call__(self) -> list[Entry]:
        """Return at least one entry; none only if `drop_before` has dropped their file meanwhile.

        Raises Damaged, OSError.
        """
        entries: list[Entry] = []
        bytes_left = self.bytes_max
        for piece in self.pieces:
            try:
                bytes_left = self._read(piece, entries, bytes_left)
            except Damaged:
                if self.is_dropped(piece.sequence):
                    break
                raise
            if bytes_left <= 0:
                break
        return entries

    def _read(self, piece: ExtentSlice, entries: list[Entry], bytes_left: int) -> int:
        path = segment_path(self.folder, piece.sequence)
        try:
            file = self.files.open(path)
        except FileNotFoundError:
            raise Damaged(path, 0, "the segment is missing") from None
        with closing(file):
            return self._read_file(file, path, piece, entries, bytes_left)

    def _read_file(
        self, file: File, path: str, piece: ExtentSlice, entries: list[Entry], bytes_left: int
    ) -> int:
        """Add the entries of `piece` to `entries`; return the byte budget left, ≤ 0 if spent."""
        expected, position = piece.nearest
        reader = WalFrameReader(file, read_seed(file), position=position)
        while expected < piece.end:
            found, locations = reader.next_entries(expected)
            if not found:
                found, locations = self._read_next_entry(reader, path, expected)
            self.locations.add(piece.extent, locations)
            for entry in found[max(piece.start - expected, 0) : piece.end - expected]:
                bytes_left -= frame_size(len(entry.payload))
                if bytes_left < 0 and entries:
                    return bytes_left
                entries.append(entry)
            if bytes_left <= 0 and entries:
                return bytes_left
            expected += len(found)
        return bytes_left

    def _read_next_entry(
        self, reader: WalFrameReader, path: str, expected: int
    ) -> tuple[list[Entry], list[Location]]:
        """Read entry `expected` frame by frame, when it is not in the reader's buffered window."""
        while True:
            position = reader.position
            frame = reader.next()
            if frame is None:
                raise Damaged(path, position, f"expected entry {expected}, got an invalid frame")
            if frame.kind == FrameKind.ENTRY and frame.index == expected:
                entry = Entry(frame.payload, frame.index, frame.term)
                return [entry], [Location(expected, position)]
            if frame.kind != FrameKind.HARD_STATE:
                reason = (
                    f"expected entry {expected}, got frame kind {frame.kind}, index {frame.index}"
                )
                raise Damaged(path, position, reason)
