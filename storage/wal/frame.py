"""Frames: the units of which write-ahead log segments consist.

    position  size  field
    0         4     crc       CRC-32C of bytes 4 … 40 and of the payload
    4         4     size      length of the payload, without padding
    8         4     seed      the segment's random number, never 0
    12        1     kind      1 SEGMENT, 2 ENTRY, 3 TRUNCATE, 4 HARD_STATE, 5 RESET
    13        3               zeros
    16        8     index     ENTRY: its own; TRUNCATE: the first one dropped;
                              RESET, SEGMENT: that of the log's last entry
    24        8     term      ENTRY, RESET, SEGMENT: the term at that index;
                              HARD_STATE: the current term
    32        8     known_durable   length of this file known durable when the frame was written
    40        size  payload   ENTRY: the command; SEGMENT: the header;
                              HARD_STATE: the vote in UTF-8, empty if there is none
                    padding   zeros up to a multiple of 8; nothing covers them, nothing reads them

All numbers are little-endian. The seed distinguishes a frame of this file from bytes that only look
like one: a payload that is a copy of a log, or remains of another file. No client knows it, so none
can write a frame into a record.
"""

from __future__ import annotations

import struct
from collections.abc import Sequence
from dataclasses import dataclass
from enum import IntEnum
from typing import NamedTuple

from crc32c import crc32c

from ..filesystem import File
from ..numbers import Number

FRAME_HEADER_SIZE = 40
PAYLOAD_BYTES_MAX = 64 * 1024 * 1024
"""The size limit of a payload; a frame that claims more is rejected before any allocation."""

LOCATION_BYTES = 32 * 1024
"""The minimum distance in bytes between two cached file positions of entries."""

_WINDOW_BYTES = 256 * 1024
_COPY_BYTES_MAX = 4096

_HEADER = struct.Struct("<IIIB3xQQQ")
_CRC = struct.Struct("<I")
_UNSUMMED = struct.Struct("<IIB3xQQQ")
_SEED = struct.Struct("<I")
_SEED_POSITION = 8
_PADDING = tuple(bytes(-size % 8) for size in range(8))


class FrameKind(IntEnum):
    SEGMENT = 1
    ENTRY = 2
    TRUNCATE = 3
    HARD_STATE = 4
    RESET = 5


_KINDS = frozenset(FrameKind)


class Entry(NamedTuple):
    """One entry of the Raft log, its fields in the order pysyncobj wants."""

    payload: bytes
    index: Number  # type: ignore[assignment]  # hides tuple.index, which nobody needs
    term: Number


@dataclass(slots=True)
class WalFrame:
    kind: int
    index: int
    term: int
    known_durable: int
    payload: bytes


class Location(NamedTuple):
    """The position in a file of the frame of the entry with Raft index `entry`."""

    entry: int
    position: int


def frame_size(payload_bytes: int) -> int:
    """Return the size on disk of a frame with `payload_bytes` of payload, including padding."""
    return (payload_bytes + FRAME_HEADER_SIZE + 7) & ~7


class WalFrameEncoder:
    """An encoder for the frames of one write at `position` of the file whose seed is `seed`."""

    def __init__(self, seed: int, *, position: int, known_durable: int) -> None:
        self.position = position
        self._seed = seed
        self._known_durable = known_durable
        self._start = position
        self._parts: list[bytes] = []

    def add(self, kind: FrameKind, index: int, term: int, payload: bytes = b"") -> None:
        size = len(payload)
        unsummed = _UNSUMMED.pack(size, self._seed, kind, index, term, self._known_durable)
        crc = _CRC.pack(crc32c(payload, crc32c(unsummed)))
        self._parts += (crc, unsummed, payload, _PADDING[size & 7])
        self.position += frame_size(size)

    def add_entries(self, entries: Sequence[Entry]) -> list[Location]:
        """Add ENTRY frames; return the location of the first, and of one per LOCATION_BYTES.

        Inlines `add`, to save a call per entry.
        """
        seed, known_durable, position = self._seed, self._known_durable, self.position
        append = self._parts.append
        pack, pack_crc, kind = _UNSUMMED.pack, _CRC.pack, int(FrameKind.ENTRY)
        locations: list[Location] = []
        next_location = position
        for payload, index, term in entries:
            if position >= next_location:
                locations.append(Location(index, position))
                next_location = position + LOCATION_BYTES
            size = len(payload)
            unsummed = pack(size, seed, kind, index, term, known_durable)
            append(pack_crc(crc32c(payload, crc32c(unsummed))))
            append(unsummed)
            append(payload)
            if size & 7:
                append(_PADDING[size & 7])
            position += (size + FRAME_HEADER_SIZE + 7) & ~7
        self.position = position
        return locations

    def buffers(self) -> list[bytes]:
        """Return the frames as write buffers, joined into one if they are small on average."""
        size = self.position - self._start
        if size <= _COPY_BYTES_MAX * max(1, len(self._parts)):
            return [b"".join(self._parts)]
        return self._parts


def read_seed(file: File) -> int:
    """Return the seed of a segment file from its first frame; 0 if the file is too short."""
    head = file.read_at(_SEED_POSITION, _SEED.size)
    return int(_SEED.unpack(head)[0]) if len(head) == _SEED.size else 0


class WalFrameReader:
    """A reader of one file's frames in order, with a window of the file in memory."""

    def __init__(
        self, file: File, seed: int, *, position: int, window_bytes: int = _WINDOW_BYTES
    ) -> None:
        self.position = position
        self.known_durable = position
        """The known-durable length of the file, as the newest frame read states it."""
        self._file = file
        self._seed = seed
        self._window_bytes = window_bytes
        self._window = b""
        self._window_position = position

    def next(self) -> WalFrame | None:
        """Return the frame at `position` and move past it; None if there is no valid one."""
        start = self._reserve(FRAME_HEADER_SIZE)
        if start is None:
            return None
        crc, size, seed, kind, index, term, known_durable = _HEADER.unpack_from(self._window, start)
        if seed != self._seed or not seed or size > PAYLOAD_BYTES_MAX or kind not in _KINDS:
            return None
        length = frame_size(size)
        start = self._reserve(length)
        if start is None:
            return None
        end = start + FRAME_HEADER_SIZE + size
        if crc32c(memoryview(self._window)[start + _CRC.size : end]) != crc:
            return None
        self.position += length
        self.known_durable = known_durable
        return WalFrame(
            kind, index, term, known_durable, self._window[start + FRAME_HEADER_SIZE : end]
        )

    def next_entries(self, index: int) -> tuple[list[Entry], list[Location]]:
        """Return the entries `index`, `index + 1` … of one term that begin at `position`.

        Also returns some of their locations, as `WalFrameEncoder.add_entries` does. Moves past
        them; stops at the window's end or at any other frame, which `next` then has to validate.
        """
        entries: list[Entry] = []
        locations: list[Location] = []
        start = self._reserve(FRAME_HEADER_SIZE)
        if start is None:
            return entries, locations
        window, seed_here, entry_kind = self._window, self._seed, int(FrameKind.ENTRY)
        view, unpack = memoryview(window), _HEADER.unpack_from
        next_location, run_term = start, None
        while start + FRAME_HEADER_SIZE <= len(window):
            crc, size, seed, kind, found, term, known_durable = unpack(window, start)
            end = start + FRAME_HEADER_SIZE + size
            following = start + ((size + FRAME_HEADER_SIZE + 7) & ~7)
            if kind != entry_kind or found != index or seed != seed_here or following > len(window):
                break
            if term != run_term and run_term is not None:
                break
            if crc32c(view[start + 4 : end]) != crc:
                break
            if start >= next_location:
                locations.append(Location(index, self._window_position + start))
                next_location = start + LOCATION_BYTES
            entries.append(Entry(window[start + FRAME_HEADER_SIZE : end], index, term))
            run_term = term
            self.known_durable = known_durable
            index += 1
            start = following
        self.position = self._window_position + start
        return entries, locations

    def _reserve(self, length: int) -> int | None:
        """Buffer `length` bytes from `position`; return their index in the read window.

        Returns None if the file is too short.
        """
        start = self.position - self._window_position
        if start + length <= len(self._window):
            return start
        # Checked before the read, so that a damaged length allocates nothing.
        if length > self._window_bytes and length > self._file.size() - self.position:
            return None
        self._window = self._file.read_at(self.position, max(length, self._window_bytes))
        self._window_position = self.position
        return 0 if length <= len(self._window) else None


def find_durable_mark(file: File, seed: int, position: int, size: int) -> int | None:
    """Return the position of a later frame that marks the byte at `position` as durable, if any.

    With such a frame a bad one at `position` is damage; without, it is a torn write.
    """
    wanted = _SEED.pack(seed)
    window_position = position
    while window_position < size:
        window = file.read_at(window_position, _WINDOW_BYTES + _SEED.size)
        hit = window.find(wanted)
        while hit >= 0:
            candidate = window_position + hit - _SEED_POSITION
            if candidate > position and candidate % 8 == 0:
                frame = WalFrameReader(file, seed, position=candidate, window_bytes=0).next()
                if frame is not None and position < frame.known_durable <= candidate:
                    return candidate
            hit = window.find(wanted, hit + 1)
        window_position += _WINDOW_BYTES
    return None


def encode_vote(vote: str | None) -> bytes:
    return b"" if vote is None else vote.encode()


def decode_vote(payload: bytes) -> str | None:
    return payload.decode("utf-8", "replace") or None
