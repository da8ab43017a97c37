"""A checkpoint: one file, replaced atomically, that records how much of other files is durable.

    magic     8 bytes  "CUTECKP1"
    sections  each: length u64 | crc u32 | bytes
    trailer   2**64 - 1 u64 | crc u32 | number of sections u32

All numbers are little-endian. A crc is the CRC-32C of the length and of the bytes after the crc,
seeded with the previous crc, so that a missing, repeated or misplaced section is noticed too.

It is written under another name, fsynced and renamed: a crash leaves the old one or the new one.
"""

from __future__ import annotations

import struct
from collections.abc import Iterable, Iterator
from contextlib import closing
from dataclasses import dataclass
from typing import Protocol, TypeAlias

from crc32c import crc32c

from ..errors import Damaged
from ..filesystem import TEMPORARY_SUFFIX, File, FileSystem, replace_atomically

_NAME = "checkpoint"
_MAGIC = b"CUTECKP1"
_SECTION = struct.Struct("<QI")
_LENGTH = struct.Struct("<Q")
_COUNT = struct.Struct("<I")
_TRAILER_LENGTH = 2**64 - 1
_WRITE_BYTES = 256 * 1024
STEP_BYTES = 8 * 1024 * 1024
"""Number of bytes that one step of `save_in_steps` writes and syncs."""

Pieces: TypeAlias = list[bytes]
"""A section whose bytes are joined only when it is written."""


class _Readable(Protocol):
    def size(self) -> int: ...
    def read_at(self, position: int, length: int) -> bytes: ...


class _Window:
    """A file that arrives in parts, of which only the range being read is kept."""

    def __init__(self, parts: Iterable[bytes]) -> None:
        self._parts = iter(parts)
        self._data = b""
        self._start = 0

    def size(self) -> int:
        """Return the number of bytes that have arrived."""
        return self._start + len(self._data)

    def read_at(self, position: int, length: int) -> bytes:
        start = position - self._start
        return self._data[start : start + length]

    def move_to(self, start: int, end: int) -> None:
        """Make the bytes `[start, end)` readable, as far as the file has them."""
        size = self.size()
        if size >= end:
            return
        kept = [self._data[start - self._start :]]
        while size < end and (part := next(self._parts, None)) is not None:
            kept.append(part)
            size += len(part)
        self._data = b"".join(filter(None, kept))  # a single part is not copied
        self._start = start


@dataclass(frozen=True, slots=True)
class SectionCursor:
    """A cursor between two sections of a checkpoint."""

    position: int = 0
    crc: int = 0
    count: int = 0
    """The number of sections read."""


def joined(section: bytes | Pieces) -> bytes:
    return b"".join(section) if isinstance(section, list) else section


def save(files: FileSystem, folder: str, sections: Iterable[bytes | Pieces]) -> None:
    """Replace the checkpoint in `folder` by one of `sections`, durable on return.

    Everything that it records as durable must already be durable. An iterator's sections are
    written one by one, a list's in larger pieces. Raises OSError; either checkpoint may be the
    valid one then.
    """
    for _ in save_in_steps(files, folder, sections):
        pass


def save_in_steps(
    files: FileSystem, folder: str, sections: Iterable[bytes | Pieces]
) -> Iterator[None]:
    """Like `save`, but yield after every `STEP_BYTES`; only the last step replaces the file."""
    with replace_atomically(files, path_in(folder)) as file:
        synced = 0
        for written in _write(file, sections):
            if written - synced >= STEP_BYTES:
                file.sync()  # or the last step would wait for all of the file
                synced = written
                yield


def load(files: FileSystem, folder: str) -> list[bytes] | None:
    """Return the sections of the checkpoint in `folder`, None if there is none.

    Raises Damaged, OSError.
    """
    remove_temporary_file(files, folder)
    path = path_in(folder)
    return read(files, path) if files.exists(path) else None


def remove_temporary_file(files: FileSystem, folder: str) -> None:
    """Remove the temporary file left by an interrupted or failed `save`, if any."""
    path = path_in(folder) + TEMPORARY_SUFFIX
    if files.exists(path):
        files.remove(path)


def path_in(folder: str) -> str:
    return f"{folder}/{_NAME}"


def read(files: FileSystem, path: str) -> list[bytes]:
    """Return the sections of the checkpoint in the file `path`. Raises Damaged, OSError."""
    return list(read_lazily(files, path))


def read_lazily(files: FileSystem, path: str) -> Iterator[bytes]:
    """Like `read`, but one section at a time. The file is known to be intact only at its end."""
    with closing(files.open(path)) as file:
        yield from sections_of(file, path)


def sections_of(file: File, path: str) -> Iterator[bytes]:
    """Like `read_lazily`, for a file that is open; `path` is for messages."""
    return (section for _, section in _read(file, path))


def encode(sections: Iterable[bytes]) -> Iterator[bytes]:
    """Yield the bytes of a checkpoint file that has these sections, in pieces."""
    yield _MAGIC
    for head, body in _frames(sections):
        yield head
        yield body


def parse(data: bytes, path: str) -> list[bytes]:
    """Return the sections of a checkpoint in memory; `path` is for messages. Raises Damaged."""
    return list(parse_lazily([data], path))


def parse_lazily(parts: Iterable[bytes], path: str) -> Iterator[bytes]:
    """Like `parse`, but one section at a time, from consecutive parts of the file."""
    window = _Window(parts)
    at = SectionCursor()
    while True:
        position = at.position or len(_MAGIC)
        window.move_to(at.position, position + _SECTION.size)
        # The trailer's length takes all the remaining parts, so that any excess is noticed.
        length = int.from_bytes(window.read_at(position, _LENGTH.size), "little")
        window.move_to(at.position, position + _SECTION.size + length)
        found = _next_section(window, path, window.size(), at)
        if found is None:
            return
        section, at = found
        yield section


def read_with_positions(files: FileSystem, path: str) -> list[tuple[int, bytes]]:
    """Return (position, section) for each section in the file `path`. Raises Damaged, OSError."""
    with closing(files.open(path)) as file:
        return list(_read(file, path))


def check_next(files: FileSystem, path: str, at: SectionCursor) -> SectionCursor | None:
    """Check the section at `at`; return the cursor after it, None once the trailer is checked.

    Raises Damaged, OSError.
    """
    with closing(files.open(path)) as file:
        found = _next_section(file, path, file.size(), at)
    return found[1] if found is not None else None


def _write(file: File, sections: Iterable[bytes | Pieces]) -> Iterator[int]:
    """Write the file, yielding its size between writes."""
    file.write_at(0, [_MAGIC])
    waiting, position = bytearray(), len(_MAGIC)
    waiting_max = _WRITE_BYTES if isinstance(sections, list) else 0
    for head, body in _frames(map(joined, sections)):
        waiting += head
        if len(waiting) + len(body) < waiting_max:
            waiting += body
        else:
            file.write_at(position, [waiting, body])
            waiting, position = bytearray(), position + len(waiting) + len(body)
            yield position
    if waiting:
        file.write_at(position, [waiting])


def _frames(sections: Iterable[bytes]) -> Iterator[tuple[bytes, bytes]]:
    """Yield the header and the bytes of each section, and then of the trailer."""
    crc = count = 0
    for section in sections:
        crc = _next_crc(crc, _LENGTH.pack(len(section)), section)
        yield _SECTION.pack(len(section), crc), section
        count += 1
    number = _COUNT.pack(count)
    crc = _next_crc(crc, _LENGTH.pack(_TRAILER_LENGTH), number)
    yield _SECTION.pack(_TRAILER_LENGTH, crc), number


def _read(file: _Readable, path: str) -> Iterator[tuple[int, bytes]]:
    size = file.size()
    at = SectionCursor()
    while (found := _next_section(file, path, size, at)) is not None:
        body, following = found
        yield at.position or len(_MAGIC), body
        at = following


def _next_section(
    file: _Readable, path: str, size: int, at: SectionCursor
) -> tuple[bytes, SectionCursor] | None:
    """Return the section at `at` and the cursor after it; None at the trailer."""
    position = at.position or len(_MAGIC)
    if not at.position and file.read_at(0, len(_MAGIC)) != _MAGIC:
        raise Damaged(path, 0, "not a checkpoint file (bad magic number)")
    head = file.read_at(position, _SECTION.size)
    if len(head) < _SECTION.size:
        raise Damaged(path, position, "checkpoint is truncated")
    length, expected = _SECTION.unpack(head)
    is_trailer = length == _TRAILER_LENGTH
    body_size = _COUNT.size if is_trailer else length
    # Checked before the read, so that a damaged length allocates nothing.
    if body_size > size - position - _SECTION.size:
        raise Damaged(path, position, "section length exceeds the file size")
    body = file.read_at(position + _SECTION.size, body_size)
    crc = _next_crc(at.crc, head[: _LENGTH.size], body)
    if crc != expected:
        raise Damaged(path, position, "section checksum mismatch")
    following = SectionCursor(position + _SECTION.size + body_size, crc, at.count + 1)
    if not is_trailer:
        return body, following
    if (at.count,) != _COUNT.unpack(body) or following.position != size:
        raise Damaged(path, position, "the trailer does not match the file")
    return None


def _next_crc(crc: int, length: bytes, body: bytes) -> int:
    return int(crc32c(body, crc32c(length, crc)))
