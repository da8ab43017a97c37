"""A merge of many ordered sources, such as a topic's partitions, in bounded memory.

A reader of a backup, a segment or a Parquet file holds megabytes and open files, and a topic can
have a thousand partitions. So the sources are read one at a time, into compressed chunks in one
temporary file. The merge holds at most one chunk of each source.
"""

from __future__ import annotations

import heapq
import os
import struct
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from operator import itemgetter
from tempfile import TemporaryFile, gettempdir
from typing import Final, Self, TypeAlias

import msgspec

from .batches.codec import CODEC_ZSTD, compress, decompress
from .errors import StorageError

Position: TypeAlias = tuple[int, int]
"""A place in the merged order, such as a Raft index and a batch's number in that entry."""

CHUNK_BYTES: Final = 64 << 10
"""Memory of a chunk's items. A larger item has a chunk of its own."""
_ITEM_OVERHEAD_BYTES: Final = 200

_LINK: Final = struct.Struct("<Q")
"""The start of a chunk: where its source's next chunk is in the file, or 0 if there is none."""
_HEADER: Final = struct.Struct("<QqqQQB")
"""The link, the first item's position, the stored and the decompressed size, and the codec."""
_decoder = msgspec.msgpack.Decoder(list[tuple[Position, bytes]])


@dataclass
class _Chunks:
    """The chunks of one source."""

    first_at: int | None = None
    last_at: int | None = None
    unwritten: list[tuple[Position, bytes]] = field(default_factory=list)
    unwritten_bytes: int = 0


class SpooledMerge[S]:
    """A merge that first takes all items, and then yields them. Every method blocks."""

    def __init__(self) -> None:
        self._file = TemporaryFile()  # noqa: SIM115  # closed by __exit__
        self._sources: dict[S, _Chunks] = {}

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        with suppress(OSError):  # a write that has failed is tried again
            self._file.close()

    def add(self, source: S, position: Position, item: bytes) -> None:
        """Add a source's next item. Raises StorageError if the temporary folder is full."""
        chunks = self._sources.get(source) or self._sources.setdefault(source, _Chunks())
        size = len(item) + _ITEM_OVERHEAD_BYTES
        if chunks.unwritten_bytes + size > CHUNK_BYTES:
            self._write(chunks)
        chunks.unwritten.append((position, item))
        chunks.unwritten_bytes += size
        if size > CHUNK_BYTES:
            self._write(chunks)

    def items(self) -> Iterator[tuple[S, Position, bytes]]:
        """Yield the items by position, and those of one position in the order of their sources.

        Each source keeps its own order, whatever the positions. Raises StorageError.
        """
        for chunks in self._sources.values():
            self._write(chunks)
        readers = [self._read(source) for source in self._sources]
        for source, position, item in heapq.merge(*readers, key=itemgetter(1)):
            if item is not None:
                yield source, position, item

    def first_items(self) -> Iterator[tuple[S, bytes]]:
        """Yield each source's first item, in the order of `items`. Raises StorageError."""
        for chunks in self._sources.values():
            self._write(chunks)
        for source in sorted(self._sources, key=lambda source: next(self._read(source))[1]):
            yield source, next(item for _, _, item in self._read(source) if item is not None)

    def _write(self, chunks: _Chunks) -> None:
        if not chunks.unwritten:
            return
        encoded = msgspec.msgpack.encode(chunks.unwritten)
        codec, stored = compress(CODEC_ZSTD, encoded)
        first_position = chunks.unwritten[0][0]
        try:
            at = self._file.seek(0, os.SEEK_END)
            self._file.write(_HEADER.pack(0, *first_position, len(stored), len(encoded), codec))
            self._file.write(stored)
            if chunks.last_at is None:
                chunks.first_at = at
            else:
                self._file.seek(chunks.last_at)
                self._file.write(_LINK.pack(at))
            self._file.flush()
        except OSError as error:
            raise StorageError(
                f"cannot write a temporary file in {gettempdir()}: {error.strerror}. Set TMPDIR to"
                " a folder with room for a compressed copy of the records"
            ) from error
        chunks.last_at = at
        chunks.unwritten = []
        chunks.unwritten_bytes = 0

    def _read(self, source: S) -> Iterator[tuple[S, Position, bytes | None]]:
        """Yield a source's items. None precedes each chunk, so that it is read only when due."""
        at = self._sources[source].first_at
        while at is not None:
            self._file.seek(at)
            link, major, minor, *layout = _HEADER.unpack(self._file.read(_HEADER.size))
            yield source, (major, minor), None
            yield from ((source, *each) for each in self._chunk(at + _HEADER.size, *layout))
            at = link or None

    def _chunk(self, at: int, stored: int, size: int, codec: int) -> list[tuple[Position, bytes]]:
        self._file.seek(at)
        return _decoder.decode(decompress(codec, self._file.read(stored), size))
