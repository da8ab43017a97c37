"""The scan of a stopped node's write-ahead log yields every frame, and changes nothing.

Recovery reads only the segments it needs, and truncates a torn end; this scan reads all of them,
and continues past damage. Both use `wal/replay.py`, which tells a torn end from damage.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing
from dataclasses import dataclass

from ..errors import Damaged
from ..filesystem import FileSystem
from ..wal.end_mark import LogEnd
from ..wal.frame import Entry, FrameKind, WalFrame, WalFrameReader, frame_size
from ..wal.image import Image
from ..wal.locations import Locations
from ..wal.replay import Replay, WalSegment, open_segment
from ..wal.segment import list_segments
from .findings import Finding


@dataclass(frozen=True, slots=True)
class LocatedFrame:
    path: str
    position: int
    size: int
    """The frame's length in the file, padding included."""
    frame: WalFrame


class WalScan:
    """One pass over the segment files, oldest first.

    `image` describes the log by the files passed so far: None before the first readable one. The
    scan leaves a damaged segment at the damage, and begins a new image with the next one.
    """

    def __init__(self, files: FileSystem, folder: str, known_end: LogEnd | None = None) -> None:
        """Prepare the scan; a log that ends before `known_end` is reported as damaged."""
        self.image: Image | None = None
        self._oldest = 0
        self._files = files
        self._folder = folder
        self._known_end = known_end or LogEnd()

    def run(self) -> Iterator[LocatedFrame | Finding]:
        """Yield every frame and every finding, in file order. Raises OSError."""
        sequences = list_segments(self._files, self._folder)
        segments: dict[int, WalSegment] = {}
        for sequence in sequences:
            try:
                segments[sequence] = open_segment(self._files, self._folder, sequence)
            except Damaged as error:
                yield Finding.from_error(error, error.path)
        for before, sequence in zip([None, *sequences], sequences, strict=False):
            segment = segments.get(sequence)
            if segment is None:
                self.image = None
                continue
            if before not in (None, sequence - 1):
                self.image = None
                reason = "files before this one are missing, probably because a stop interrupted"
                reason += " their removal: the next start removes the rest"
                yield Finding(segment.path, 0, reason, is_damage=False)
            following, is_newest = segments.get(sequence + 1), sequence == sequences[-1]
            yield from self._scan(segment, following, is_newest=is_newest)
        if self.image is not None:
            self.image.forget_before(self._oldest)

    def _scan(
        self, segment: WalSegment, following: WalSegment | None, *, is_newest: bool
    ) -> Iterator[LocatedFrame | Finding]:
        if self.image is not None:
            try:
                segment.check_follows(self.image)
            except Damaged as error:
                yield Finding.from_error(error, error.path, index=self.image.last_index + 1)
                self.image = None
        if self.image is None:
            self.image = Image(segment.header, Locations())
            self._oldest = segment.header.sequence
        with closing(self._files.open(segment.path)) as file:
            header = WalFrameReader(file, segment.seed, position=0).next()
            assert header is not None, "it was read before"
            yield LocatedFrame(segment.path, 0, segment.header_end, header)
            position = segment.header_end
            replay = Replay(file, segment, self.image, following)
            for taken in replay.frames():
                for frame in _single_frames(taken, replay.known_durable):
                    size = frame_size(len(frame.payload))
                    yield LocatedFrame(segment.path, position, size, frame)
                    position += size
            due = self.image.last_index + 1
            try:
                torn_bytes = replay.torn_bytes()
            except Damaged as error:
                yield Finding.from_error(error, error.path, index=due)
                self.image = None
                return
            end = LogEnd(segment.header.sequence, position)
            if is_newest and (loss := self._known_end.describe_loss(end)) is not None:
                yield Finding(
                    segment.path, position, f"the log has lost its end: {loss}", index=due
                )
            elif torn_bytes and is_newest:
                reason = f"torn end: the next start truncates {torn_bytes} bytes"
                reason += " that were never acknowledged, or are left from the file's earlier use"
                yield Finding(segment.path, position, reason, is_damage=False, index=due)


def _single_frames(taken: list[Entry] | WalFrame, known_durable: int) -> list[WalFrame]:
    if isinstance(taken, WalFrame):
        return [taken]
    return [
        WalFrame(FrameKind.ENTRY, entry.index, entry.term, known_durable, entry.payload)
        for entry in taken
    ]
