"""One write to the write-ahead log and its fdatasync, handed from the loop to a worker thread."""

from __future__ import annotations

from dataclasses import dataclass, field
from time import perf_counter
from typing import NamedTuple

from .end_mark import EndMark
from .frame import FrameKind, Location, WalFrameEncoder, encode_vote
from .image import Change, Entries, HardState, Image, Reset, Truncate
from .segment import SegmentHeader, WalWriter


class _WrittenChange(NamedTuple):
    change: Change
    end_position: int
    locations: list[Location]


@dataclass(slots=True)
class Flush:
    """The changes that `begin_flush` took out of the buffer, ready to be written."""

    lsn: int
    last_index: int
    size_bytes: int
    _writer: WalWriter
    _changes: list[Change]
    _header: SegmentHeader | None
    _end_mark: EndMark | None
    write_s: float = 0.0
    """The duration of the write and its fdatasync in seconds, excluding any segment roll."""
    position: int = 0
    """The position of the first frame in its segment, once the flush has run."""
    _written: list[_WrittenChange] = field(default_factory=list)
    _done: bool = False

    def run(self) -> None:
        """Write everything and make it durable, in a new segment if the newest one is full.

        Blocks; any thread, once. Raises OSError; the Wal is poisoned then.
        """
        writer = self._writer
        assert not self._done
        try:
            if self._header is not None:
                writer.roll(self._header)
            self.position = writer.position
            encoder = writer.encoder()
            for change in self._changes:
                self._written.append(_encode(encoder, change))
            started = perf_counter()
            writer.write(encoder)
            self.write_s = perf_counter() - started
        except BaseException as error:
            writer.failure = error
            raise
        if self._end_mark is not None:
            self._end_mark.write(writer.sequence, writer.position)
        self._done = True

    def apply_to(self, image: Image) -> None:
        """Apply this completed flush to `image`, the in-memory description of the WAL files."""
        assert self._done, "end_flush was called before run returned"
        if self._header is not None:
            image.begin_segment(self._header.sequence, self.position)
        for change, end_position, locations in self._written:
            if isinstance(change, Entries):
                _, last_index, term = change.entries[-1]
                image.append(last_index + 1, term, end_position, locations)
            else:
                image.apply_change(change, end_position)


def _encode(encoder: WalFrameEncoder, change: Change) -> _WrittenChange:
    locations: list[Location] = []
    match change:
        case Entries(entries):
            locations = encoder.add_entries(entries)
        case Truncate(from_index):
            encoder.add(FrameKind.TRUNCATE, from_index, 0)
        case Reset(index, term):
            encoder.add(FrameKind.RESET, index, term)
        case HardState(term, vote):
            encoder.add(FrameKind.HARD_STATE, 0, term, encode_vote(vote))
    return _WrittenChange(change, encoder.position, locations)
