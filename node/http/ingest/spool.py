"""Bytes of a log request, which move to a temporary file once they are too many for memory."""

from __future__ import annotations

import asyncio
import shutil
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from tempfile import TemporaryFile
from typing import IO, Final, TypeAlias, overload

from cute_logger.common.units import KiB, MiB
from cute_logger.storage.batches.codec import CODEC_ZSTD, compress, decompress

from ...requests.context import Context
from ...requests.problems import Problem

MEMORY_BYTES: Final = 8 * MiB
"""The most bytes that a spool keeps in memory."""
_WINDOW_BYTES: Final = 256 * KiB
_WRITE_BYTES: Final = MiB


class Spool:
    """Bytes that are written once, and then indexed and sliced like `bytes`. It must be closed.

    The file is in the data folder and has no name, so a crash leaves nothing behind. Methods that
    may use it belong on a thread, and raise Problem `throttled` or `disk_full`.
    """

    def __init__(self, context: Context, *, is_received: bool = False) -> None:
        self._context = context
        self._allowances = [context.spool_files, *[context.received_files] * is_received]
        self._taken = ExitStack()
        self._file: IO[bytes] | None = None
        self._size = 0
        self.memory_max = min(MEMORY_BYTES, context.bodies.bytes_max // 4)
        self._pieces: list[bytes] = []
        self.bytes_in_memory = 0
        self._window, self._start = b"", 0

    def __len__(self) -> int:
        return self._size

    def has_room(self, size: int) -> bool:
        """Return whether `size` more bytes can be added without writing to the disk."""
        return self.bytes_in_memory + size <= self.memory_max

    def add(self, piece: bytes) -> None:
        has_room = self.has_room(len(piece))
        self._pieces.append(piece)
        self._size += len(piece)
        self.bytes_in_memory += len(piece)
        if not has_room:
            self._write()

    def finish(self) -> Bytes:
        """End the writing. Return the bytes if they are in memory, else this spool."""
        if self._file is not None:
            self._write()
            return self
        self._window = b"".join(self._pieces)
        self._pieces = [self._window]
        return self._window

    def close(self) -> None:
        file, self._file = self._file, None
        self._pieces, self._window, self.bytes_in_memory = [], b"", 0
        self._taken.close()
        if file is not None:
            with suppress(OSError):  # it flushes what a failed write has left
                file.close()

    @overload
    def __getitem__(self, at: int) -> int: ...
    @overload
    def __getitem__(self, at: slice) -> bytes: ...
    def __getitem__(self, at: int | slice) -> int | bytes:
        if isinstance(at, int):
            return self[at : at + 1][0]
        start, end = at.start or 0, min(at.stop, self._size)
        if start < self._start or end > self._start + len(self._window):
            assert self._file is not None
            with _translate_disk_errors():
                self._file.seek(start)
                self._window, self._start = self._file.read(max(end - start, _WINDOW_BYTES)), start
        return self._window[start - self._start : end - self._start]

    def _write(self) -> None:
        config = self._context.config
        with _translate_disk_errors():
            if (free := shutil.disk_usage(config.data).free) < config.disk_reserve:
                detail = f"a large request needs disk space, and {config.id} is low on it"
                raise Problem("disk_full", detail, free_bytes=free)
            if self._file is None:
                for files in self._allowances:
                    if not files.acquire(blocking=False):
                        raise Problem("throttled", "too many large log requests are in flight")
                    self._taken.callback(files.release)
                self._file = TemporaryFile(dir=config.data)  # noqa: SIM115  # until `close`
            self._file.writelines(self._pieces)
            self._file.flush()
        self._pieces, self.bytes_in_memory = [], 0
        self.memory_max = min(self.memory_max, _WRITE_BYTES)


Bytes: TypeAlias = bytes | Spool


class SpooledBatches:
    """A request's batches: the first in memory, the others compressed in a spool."""

    def __init__(self, context: Context) -> None:
        self._first = b""
        self._spool = Spool(context)
        self._data: Bytes = b""
        self._others: list[tuple[int, slice, int]] = []
        """Codec, place in the spool, and size of each."""
        self.size = 0
        """Size of all batches, uncompressed."""

    def __len__(self) -> int:
        return bool(self._first) + len(self._others)

    @property
    def bytes_in_memory(self) -> int:
        return len(self._first) + self._spool.bytes_in_memory

    def append(self, batch: bytes) -> None:
        self.size += len(batch)
        if not self._first:
            self._first = batch
            return
        (codec, packed), start = compress(CODEC_ZSTD, batch), len(self._spool)
        self._spool.add(packed)
        self._others.append((codec, slice(start, len(self._spool)), len(batch)))

    def finish(self) -> None:
        self._data = self._spool.finish()

    async def get(self, number: int) -> bytes:
        if not number:
            return self._first
        codec, place, size = self._others[number - 1]
        return await asyncio.to_thread(lambda: bytes(decompress(codec, self._data[place], size)))

    def close(self) -> None:
        self._first = self._data = b""
        self._spool.close()


def slices(data: Bytes, size: int, start: int = 0) -> Iterator[bytes]:
    return (data[at : at + size] for at in range(start, len(data), size))


@contextmanager
def _translate_disk_errors() -> Iterator[None]:
    try:
        yield
    except OSError as error:
        detail = f"cannot keep a large request in a temporary file: {error.strerror}"
        raise Problem("throttled", detail) from error
