"""An in-memory disk that checks the size of a parser's reads."""

from __future__ import annotations

from random import Random

from cute_logger.storage.filesystem import File
from cute_logger.testing.sim.engine.world.disk import SimDisk

READ_BYTES_MAX = 4 << 20
"""A read above this size must not extend past the end of the file.

A read allocates the requested size, so a parser must check a length field against the file's size
first.
"""


class Disk(SimDisk):
    def __init__(self) -> None:
        super().__init__(Random(0))
        self.is_usable = True

    def open(self, path: str, *, create: bool = False) -> File:
        return _Checked(super().open(path, create=create))

    def put(self, path: str, data: bytes) -> None:
        """Create or replace a file, and create its parent folders."""
        self.make_folder(path.rpartition("/")[0])
        file = self.open(path, create=not self.exists(path))
        file.truncate(0)
        file.write_at(0, [data])

    def get(self, path: str) -> bytes:
        file = super().open(path)
        return file.read_at(0, file.size())

    def files_in(self, folder: str) -> list[str]:
        return [f"{folder}/{name}" for name in self.listdir(folder)]


class _Checked:
    """Wraps a `File`, and fails on a read with a negative or unchecked position or length."""

    def __init__(self, file: File) -> None:
        self._file = file
        self.size, self.write_at, self.truncate = file.size, file.write_at, file.truncate
        self.sync, self.map, self.close = file.sync, file.map, file.close

    def read_at(self, position: int, length: int) -> bytes:
        assert position >= 0, "a read before the beginning"
        assert length >= 0, "a negative length"
        assert length <= max(READ_BYTES_MAX, self.size() - position), "an unchecked length"
        return self._file.read_at(position, length)
