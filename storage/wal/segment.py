"""One file of the write-ahead log: a 20-digit sequence number and ".wal".

It begins with a header: a SEGMENT frame, whose payload is a msgpack array of the fields of
`SegmentHeader`. The header is durable before the file has its name: it is written to `….wal.new`,
which is fsynced and renamed. So a header that does not read back is damage, never a torn write.

A dropped file may stay as `….wal.spare`, to be overwritten as a later segment: that needs no new
blocks or pages, and leaves the file's size alone. So the frames of an earlier segment may follow
those of the current one; their seed tells them apart.
"""

from __future__ import annotations

import secrets
from collections.abc import Sequence
from contextlib import suppress
from itertools import pairwise

import msgspec

from ..deleted_files import copy_to_name, restore_folder
from ..errors import Damaged
from ..filesystem import File, FileSystem
from ..numbers import Number
from .frame import FrameKind, WalFrameEncoder, WalFrameReader, read_seed

SEGMENT_VERSION = 1

_SUFFIX = ".wal"
_NEW_SUFFIX = ".wal.new"
_SPARE_SUFFIX = ".wal.spare"
SPARES_MAX = 2
"""The most dropped segment files kept for reuse; a checkpoint usually drops one or two."""
_ROOM_BYTES = 256 * 1024
"""Small writes extend the file with zeros to a multiple of this size, to preallocate space."""
_ZEROS = bytes(_ROOM_BYTES)
_DIGITS = 20
_SEED_MAX = 2**32 - 1


class SegmentHeader(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """The header of a WAL segment: the state of the whole log when the segment was created."""

    version: int
    sequence: Number
    previous_bytes: Number
    """The position where the previous file's frames end, all durable; 0 in the first segment."""
    base_index: Number
    """The Raft index just before the log's first entry."""
    last_index: Number
    term: Number
    vote: str | None
    runs: tuple[tuple[Number, Number], ...]
    """(first index, term) for each term in the log; the first starts at or below `base_index`."""
    extents: tuple[tuple[Number, Number, Number, Number], ...]
    """(first index, sequence, position, end position) of each extent."""

    def is_valid(self) -> bool:
        """Return whether the header is consistent.

        The term runs and the extents must be in order and cover all entries, and the extents must
        lie in earlier files.
        """
        firsts = [first for first, *_ in self.extents]
        return (
            _is_ascending([first for first, _ in self.runs])
            and bool(self.runs)
            and self.runs[0][0] <= self.base_index <= self.last_index
            and _is_ascending([*firsts, self.last_index + 1])
            and (firsts or [self.last_index + 1])[0] == self.base_index + 1
            and all(sequence < self.sequence for _, sequence, _, _ in self.extents)
            and all(position < end for *_, position, end in self.extents)
        )


def _is_ascending(numbers: list[int]) -> bool:
    return all(low < high for low, high in pairwise(numbers))


def first_header(after: int, after_term: int) -> SegmentHeader:
    """Return the header of a new log whose first entry will be `after + 1`."""
    return SegmentHeader(
        version=SEGMENT_VERSION,
        sequence=1,
        previous_bytes=0,
        base_index=after,
        last_index=after,
        term=after_term,
        vote=None,
        runs=((after, after_term),),
        extents=(),
    )


def segment_path(folder: str, sequence: int) -> str:
    return f"{folder}/{sequence:0{_DIGITS}d}{_SUFFIX}"


def list_segments(files: FileSystem, folder: str) -> list[int]:
    """Return the sequence numbers of the segment files in `folder`, ascending."""
    stems = [n.removesuffix(_SUFFIX) for n in files.listdir(folder) if n.endswith(_SUFFIX)]
    return [
        int(stem) for stem in stems if len(stem) == _DIGITS and stem.isascii() and stem.isdigit()
    ]


def remove_temporary_files(files: FileSystem, folder: str) -> None:
    """Remove the temporary files of segments whose creation a crash interrupted."""
    for name in files.listdir(folder):
        if name.endswith(_NEW_SUFFIX):
            files.remove(f"{folder}/{name}")


def drop_segments(
    files: FileSystem, folder: str, sequences: Sequence[int], spares_max: int = SPARES_MAX
) -> None:
    """Drop segments, oldest first: after a crash, recovery treats the files above a gap as the log.

    Up to `spares_max` dropped files stay, to be overwritten. Files that are gone are skipped.
    """
    if not sequences or not files.exists(folder):
        return
    spares = len(_spares(files, folder))
    for name in _spares(files, folder)[spares_max:]:
        with suppress(FileNotFoundError):
            files.remove(f"{folder}/{name}")
        spares -= 1
    for sequence in sequences:
        path = segment_path(folder, sequence)
        with suppress(FileNotFoundError):
            if spares < spares_max:
                files.rename(path, path.removesuffix(_SUFFIX) + _SPARE_SUFFIX)
                spares += 1
            else:
                files.remove(path)
    files.sync_folder(folder)


def _take_spare(files: FileSystem, folder: str, path: str) -> bool:
    """Rename a spare segment file to `path` for reuse; return False if there is none."""
    spares = _spares(files, folder)
    if not spares:
        return False
    try:
        files.rename(f"{folder}/{spares[0]}", path)
    except FileNotFoundError:
        return False
    # A power loss must not bring its old name back over new contents.
    files.sync_folder(folder)
    return True


def _spares(files: FileSystem, folder: str) -> list[str]:
    return [name for name in files.listdir(folder) if name.endswith(_SPARE_SUFFIX)]


def _next_seed(seed: int) -> int:
    """Return a frame seed that differs from the file's earlier ones.

    `seed` is the file's last seed, or 0 for a new file.
    """
    return seed % _SEED_MAX + 1 if seed else secrets.randbelow(_SEED_MAX) + 1


def read_header(file: File, path: str) -> tuple[SegmentHeader, int, int]:
    """Return the header of a segment file, the file's seed and the header's length.

    Raises Damaged.
    """
    seed = read_seed(file)
    reader = WalFrameReader(file, seed, position=0)
    frame = reader.next()
    if frame is None or frame.kind != FrameKind.SEGMENT:
        raise Damaged(path, 0, "invalid segment header")
    try:
        header = msgspec.msgpack.decode(frame.payload, type=SegmentHeader)
    except (msgspec.MsgspecError, UnicodeDecodeError) as error:
        raise Damaged(path, 0, f"cannot decode the segment header: {error}") from None
    if header.version != SEGMENT_VERSION:
        raise Damaged(path, 0, f"unknown segment version {header.version}")
    if not header.is_valid():
        raise Damaged(path, 0, "segment header is inconsistent")
    return header, seed, reader.position


def has_frame(file: File, position: int) -> bool:
    """Return whether a valid frame of the file's segment begins at `position`."""
    reader = WalFrameReader(file, read_seed(file), position=position, window_bytes=4096)
    return reader.next() is not None


class WalWriter:
    """The newest segment file, open for writing. Used by one thread at a time."""

    def __init__(
        self, files: FileSystem, folder: str, file: File, sequence: int, seed: int, position: int
    ) -> None:
        self.sequence = sequence
        self.position = position
        """The position where the frames end; all are durable between two calls of `write`."""
        self.failure: BaseException | None = None
        """The error of a failed write, after which nothing more may be written."""
        self._files = files
        self._folder = folder
        self._file = file
        self._seed = seed
        self._size = file.size()
        self._is_closed = False

    @classmethod
    def create(cls, files: FileSystem, folder: str, header: SegmentHeader) -> WalWriter:
        """Begin a segment file; on return it, its header and its name are durable."""
        path = segment_path(folder, header.sequence)
        new_path = path.removesuffix(_SUFFIX) + _NEW_SUFFIX
        is_spare = _take_spare(files, folder, new_path)
        file = files.open(new_path, create=not is_spare)
        try:
            seed = _next_seed(read_seed(file))
            encoder = WalFrameEncoder(seed, position=0, known_durable=0)
            payload = msgspec.msgpack.encode(header)
            encoder.add(FrameKind.SEGMENT, header.last_index, header.runs[-1][1], payload)
            file.write_at(0, encoder.buffers())
            file.sync()
            files.rename(new_path, path)
            files.sync_folder(folder)
        except BaseException:
            file.close()
            raise
        return cls(files, folder, file, header.sequence, seed, encoder.position)

    def roll(self, header: SegmentHeader) -> None:
        """Switch to a new segment file that starts with `header`, and close the current one."""
        restore_folder(self._files, self._folder)
        new = self.create(self._files, self._folder, header)
        self._file.truncate(self.position)
        self._file.close()
        self._file, self._seed, self._size = new._file, new._seed, new._size
        self.sequence, self.position = new.sequence, new.position

    def rewrite(self, sequence: int, written_at: int) -> bool:
        """Copy the open file to its name, durably, and continue in the copy.

        Returns False if the open file is not segment `sequence`, has lost the frame at the position
        `written_at`, or cannot be copied, as on a full disk. Raises OSError after the copy.
        """
        if sequence != self.sequence or self.failure is not None:
            return False
        path = segment_path(self._folder, sequence)
        try:
            if not has_frame(self._file, written_at):
                return False
            copy = copy_to_name(self._files, self._file, self.position, path)
        except OSError:
            return False
        self._file.close()
        self._file = copy
        self._size = self.position
        self._files.sync_folder(self._folder)
        return True

    def encoder(self) -> WalFrameEncoder:
        return WalFrameEncoder(self._seed, position=self.position, known_durable=self.position)

    def write(self, encoder: WalFrameEncoder) -> None:
        """Append the frames in `encoder` to the file, and sync it."""
        buffers, end = encoder.buffers(), encoder.position
        if end > self._size:
            # Zeros ahead of a small write spare the next fdatasyncs an update of the file's size
            # and blocks. A large write gains nothing by them.
            room = -end % _ROOM_BYTES if end - self.position < _ROOM_BYTES else 0
            buffers = [*buffers, _ZEROS[:room]]
            self._size = end + room
        self._file.write_at(self.position, buffers)
        self._file.sync()
        self.position = end

    def close(self) -> None:
        """Truncate the file to its frames and close it. Closing twice is allowed."""
        if self._is_closed:
            return
        self._is_closed = True
        try:
            if self.failure is None:
                self._file.truncate(self.position)
        finally:
            self._file.close()
