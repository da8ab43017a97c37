"""Replay of one segment file: its frames in order, and a classification of the bytes after them.

Recovery and inspection both read a segment through this module, so they agree on what is torn and
what is damaged.

- *Damaged* bytes were durable and are bad. That is any fault in a sealed segment, since the next
  header says how long it was; and in the newest segment a bad frame that a later frame marks as
  durable, or a valid frame that cannot follow its predecessor.
- *Torn* bytes are all others after the last frame of the newest segment: the remains of the last
  write, zeros that were written ahead, and the contents of a reused file.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing
from dataclasses import dataclass

from ..errors import Damaged
from ..filesystem import File, FileSystem
from .frame import (
    Entry,
    FrameKind,
    Location,
    WalFrame,
    WalFrameReader,
    decode_vote,
    find_durable_mark,
)
from .image import HardState, Image, Reset, Truncate
from .segment import SegmentHeader, read_header, segment_path


@dataclass(frozen=True, slots=True)
class WalSegment:
    """A segment file whose header was read."""

    path: str
    header: SegmentHeader
    seed: int
    header_end: int

    def check_follows(self, image: Image) -> None:
        """Raise Damaged unless the header continues the log that earlier segments hold."""
        if image.last_index != self.header.last_index:
            raise Damaged(self.path, 0, "segment header is inconsistent with the previous segment")


def open_segment(files: FileSystem, folder: str, sequence: int) -> WalSegment:
    """Read the header of a segment file. Raises Damaged, OSError."""
    path = segment_path(folder, sequence)
    with closing(files.open(path)) as file:
        header, seed, header_end = read_header(file, path)
    if header.sequence != sequence:
        raise Damaged(path, 0, f"expected segment {sequence} in the header, got {header.sequence}")
    return WalSegment(path, header, seed, header_end)


class Replay:
    """One pass over the frames of a segment, which are applied to an image of the log."""

    def __init__(
        self, file: File, segment: WalSegment, image: Image, following: WalSegment | None
    ) -> None:
        """Begin a replay; `following` is the next segment, whose header says where frames end."""
        self._file = file
        self._segment = segment
        self._image = image
        self._is_sealed = following is not None
        self._end = file.size() if following is None else following.header.previous_bytes
        self._reader = WalFrameReader(file, segment.seed, position=segment.header_end)
        self._stray: WalFrame | None = None
        """A frame with a valid checksum that is inconsistent with the log before it, if any."""
        image.begin_segment(segment.header.sequence, segment.header_end)

    @property
    def known_durable(self) -> int:
        """The known-durable length of the file, as the newest frame states it."""
        return self._reader.known_durable

    def frames(self) -> Iterator[list[Entry] | WalFrame]:
        """Apply frames to the image and yield them: runs of entries as lists, others singly."""
        image, reader = self._image, self._reader
        while reader.position < self._end:
            entries, locations = reader.next_entries(image.last_index + 1)
            if entries:
                image.append(entries[-1].index + 1, entries[-1].term, reader.position, locations)
                yield entries
                continue
            frame = reader.next()
            if frame is None:
                return
            if not self._apply_frame(frame):
                self._stray = frame
                return
            is_entry = frame.kind == FrameKind.ENTRY
            yield [Entry(frame.payload, frame.index, frame.term)] if is_entry else frame

    def _apply_frame(self, frame: WalFrame) -> bool:
        """Apply `frame` to the image; return False if it is inconsistent with the log so far."""
        image, end_position = self._image, self._reader.position
        index, term = frame.index, frame.term
        match frame.kind:
            case FrameKind.ENTRY if index == image.last_index + 1:
                image.append(index + 1, term, end_position, (Location(index, image.position),))
            case FrameKind.TRUNCATE if image.base_index < index <= image.last_index:
                image.apply_change(Truncate(index), end_position)
            case FrameKind.RESET:
                image.apply_change(Reset(index, term), end_position)
            case FrameKind.HARD_STATE:
                image.apply_change(HardState(term, decode_vote(frame.payload)), end_position)
            case _:
                return False
        return True

    def torn_bytes(self) -> int:
        """Return how many bytes after the last frame are torn; 0 in a sealed segment.

        Call it after `frames`. Raises Damaged if any of them were durable.
        """
        path, position = self._segment.path, self._image.position
        if self._stray is not None:
            kind, index = self._stray.kind, self._stray.index
            reason = (
                f"frame kind {kind}, index {index} cannot follow entry {self._image.last_index}"
            )
            raise Damaged(path, position, reason)
        if position == self._end:
            return 0
        if self._is_sealed:
            reason = f"frames end here, but the next segment's header says byte {self._end}"
            raise Damaged(path, position, reason)
        mark = find_durable_mark(self._file, self._segment.seed, position, self._end)
        if mark is not None:
            reason = f"invalid frame, which the frame at byte {mark} marks as durable"
            raise Damaged(path, position, reason)
        return self._end - position
