"""One commit's files, downloaded, and their rows by offset. Every function blocks.

A replay may merge a thousand partitions, so they keep no rows in memory, and no file open: the
current row groups are unpacked into a temporary file, which is mapped for each slice. Small
files stay in memory while the partition's share allows that, which halves their CPU time.
"""

from __future__ import annotations

import mmap
import os
import weakref
from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Iterator, Mapping, Sequence
from concurrent.futures import Future
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from functools import cached_property, partial
from io import BytesIO
from itertools import pairwise, repeat
from operator import attrgetter
from typing import IO, Any, cast

import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.parquet as pq
from msgspec.structs import replace

from cute_logger.client.record import NO_HEADERS, Record
from cute_logger.common.headers import to_mapping

from ...backup.location import PART_BYTES
from ..catalog import Catalog, Commit, DataFile, Expiry, HistoryError, MissingFile
from ..parquet import SCHEMA
from .prefetch import Prefetcher, has_succeeded
from .scratch import Scratch, remove_folder

_COLUMNS = [name for name in SCHEMA.names if name not in ("partition", "generation")]
_ALTERNATIVES = {"key": "key_bytes", "value": "value_bytes", "timestamp": "timestamp_ms"}
_RECORD_BYTES, _HEADER_BYTES = 250, 250
"""Memory of a decoded record, and of a header, beyond their content."""
_MAPPED_BYTES_MIN = 128 << 10
"""Size from which a file that is fetched ahead gets an anonymous map, which returns to the system.

glibc would keep the freed buffers of each prefetching thread in a heap of their own, and a library
must not change that for its whole process.
"""


@dataclass
class _Block:
    """Row groups that were written together, one for each day; their offsets are interleaved."""

    first: int
    last: int
    last_index: int
    row_groups: list[tuple[Any, int]]
    """Pairs of a file, as `_opened` takes it, and a row group's number."""


class Downloads:
    """The downloads of one partition's files."""

    def __init__(self, catalog: Catalog, prefetcher: Prefetcher, scratch: Scratch) -> None:
        self._catalog, self._prefetcher, self.scratch = catalog, prefetcher, scratch
        self._ahead: dict[DataFile, Future[bytes | mmap.mmap | None]] = {}
        self._expiries: list[Expiry] = []

    def fetch_ahead(self, files: Iterable[DataFile]) -> None:
        """Request the small ones of these files, in place of earlier such requests."""
        earlier, self._ahead = self._ahead, {}
        for file in files:
            if file.size <= PART_BYTES:
                read = partial(_content, self._catalog, file)
                if future := earlier.get(file) or self._prefetcher.submit(read, file.size):
                    self._ahead[file] = future

    def save(self, commit: Commit, file: DataFile, copy: IO[bytes]) -> str | None:
        """Download a file to `copy`; else return `expired`, `missing` or `damaged`."""
        try:
            if (future := self._ahead.pop(file, None)) and has_succeeded(future):
                if (content := future.result()) is not None:
                    copy.write(content)
                    return None
            elif self._download(file, copy):
                return None
            if any(each.covers(commit, file) for each in self._expiries):
                return "expired"
            # A killed copy may have yet to publish it, or does so right now.
            staged = self._catalog.staged_path(commit, commit.files.index(file))
            if self._download(replace(file, name=staged), copy) or self._download(file, copy):
                return None
        except HistoryError:
            return "damaged"
        self._expiries = self._catalog.expiries()
        return "expired" if any(each.covers(commit, file) for each in self._expiries) else "missing"

    def _download(self, file: DataFile, copy: IO[bytes]) -> bool:
        copy.seek(0)
        copy.truncate()
        with suppress(MissingFile):
            self._catalog.download_to(file, copy)
            return True
        return False


def _content(catalog: Catalog, file: DataFile) -> bytes | mmap.mmap | None:
    with suppress(MissingFile):
        if file.size >= _MAPPED_BYTES_MIN:
            mapped = mmap.mmap(-1, file.size, access=mmap.ACCESS_COPY)
            catalog.download_to(file, cast("IO[bytes]", mapped))  # ValueError if it is longer
            return mapped
        catalog.download_to(file, content := BytesIO())
        return content.getvalue()
    return None


class CommitFiles:
    """Temporary copies of some files of a commit, until the end of this object."""

    def __init__(
        self, downloads: Downloads, commit: Commit, files: Sequence[DataFile], memory_bytes: int
    ) -> None:
        """The files, and their rows, stay in memory if each fit into `memory_bytes`."""
        self.lost: dict[DataFile, str] = {}
        """The files that cannot be read, with the reason: `expired`, `missing` or `damaged`."""
        self._scratch, self._memory_bytes = downloads.scratch, memory_bytes
        self._held_rows: Any = None
        self._unpacked: _Block | None = None
        self._row_bytes = 1
        found = []
        is_small = sum(file.size for file in files) <= memory_bytes
        for number, file in enumerate(files):
            path = "" if is_small else f"{self._folder}/{number}"
            with open(path, "w+b") if path else BytesIO() as copy:
                if why := downloads.save(commit, file, copy):
                    self.lost[file] = why
                    continue
                copy.seek(0)
                source = path or pq.ParquetFile(pa.BufferReader(copy.read()), pre_buffer=False)
            found += _row_groups(source)
        self._blocks: list[_Block] = []
        for each in sorted(found, key=attrgetter("first")):
            if self._blocks and each.first <= (block := self._blocks[-1]).last:
                block.last, block.last_index = max((b.last, b.last_index) for b in (block, each))
                block.row_groups += each.row_groups
            else:
                self._blocks.append(each)

    @cached_property
    def _folder(self) -> str:
        path = self._scratch.new_folder()
        weakref.finalize(self, remove_folder, path, os.getpid())
        return path

    def offset_after(self, index: int) -> int:
        """Return the offset that follows the last record up to a Raft index; 0 if there is none."""
        at = bisect_right(self._blocks, index, key=attrgetter("last_index"))
        if at < len(self._blocks):
            rows = self._rows(self._blocks[at])
            if count := bisect_right(_integers(rows["raft_index"]), index):
                return _integers(rows["offset"])[count - 1] + 1
        return self._blocks[at - 1].last + 1 if at else 0

    def read(
        self, offsets: range, limit: int, bytes_max: int, stream: str | None, *, is_down: bool
    ) -> tuple[list[Record], int]:
        """Return the first or last records of a range, in the reader's order, and their size.

        With `stream`, they have that name and their Raft index, as in the global order.
        """
        blocks = [b for b in self._blocks if b.last >= offsets.start and b.first < offsets.stop]
        if not blocks:
            return [], 0
        rows = self._rows(blocks[-1 if is_down else 0])
        low, high = (
            bisect_left(_integers(rows["offset"]), n) for n in (offsets.start, offsets.stop)
        )
        count = min(high - low, limit, max(1, bytes_max // self._row_bytes))
        records = _to_records(rows.slice(high - count if is_down else low, count), stream)
        return records[::-1] if is_down else records, count * self._row_bytes

    def _rows(self, block: _Block) -> Any:
        if self._unpacked is not block:
            self._unpacked, rows = None, _unpack(block)
            size = rows.nbytes + _HEADER_BYTES * len(rows["headers"].flatten())
            self._held_rows = rows if size <= self._memory_bytes else None
            if self._held_rows is None:
                with (
                    pa.OSFile(f"{self._folder}/rows", "wb") as file,
                    pa.ipc.new_stream(file, rows.schema) as writer,
                ):
                    writer.write(rows)
            self._unpacked, self._row_bytes = block, _RECORD_BYTES + size // len(rows)
            return rows
        if self._held_rows is not None:
            return self._held_rows
        with pa.memory_map(f"{self._folder}/rows") as mapped:
            return pa.ipc.open_stream(mapped).read_next_batch()


@contextmanager
def _opened(source: Any) -> Iterator[Any]:
    """Yield the `ParquetFile` for a path, or one that is in memory."""
    if isinstance(source, str):
        with pa.OSFile(source) as content, pq.ParquetFile(content, pre_buffer=False) as file:
            yield file
    else:
        yield source


def _row_groups(source: Any) -> list[_Block]:
    with _opened(source) as file:
        metadata, found = file.metadata, []
    for number in range(metadata.num_row_groups):
        offsets, indexes = (
            metadata.row_group(number).column(SCHEMA.names.index(name)).statistics
            for name in ("offset", "raft_index")
        )
        found.append(_Block(offsets.min, offsets.max, indexes.max, [(source, number)]))
    return found


def _unpack(block: _Block) -> Any:
    """Return a block's rows as one batch, by offset, with one column for each field of a record."""
    tables = []
    for source, number in block.row_groups:
        with _opened(source) as file:
            tables.append(file.read_row_group(number, _COLUMNS, use_threads=False))
    table = pa.concat_tables(tables).sort_by("offset") if tables[1:] else tables[0]
    columns = {name: table[name] for name in ("offset", "raft_index", "headers")}
    for name, other in _ALTERNATIVES.items():
        columns[name] = table[name].cast(table[other].type)
        if table[other].null_count < len(table):
            columns[name] = pc.coalesce(columns[name], table[other])
    return pa.table(columns).combine_chunks().to_batches()[0]


def _integers(column: Any) -> memoryview:
    """Return a view of an int64 column without nulls."""
    return memoryview(column.buffers()[1]).cast("q")[column.offset :][: len(column)]


def _to_records(rows: Any, stream: str | None) -> list[Record]:
    """Return rows as records that equal those from a node."""
    headers: Iterable[Mapping[str, str]] = repeat(NO_HEADERS)
    if len(flat := rows["headers"].flatten()):
        names, texts, data = (each.tolist() for each in flat.flatten())
        is_text = None not in texts
        values = texts if is_text else [d or t for t, d in zip(texts, data, strict=True)]
        pairs, ends = [*zip(names, values, strict=True)], rows["headers"].offsets.tolist()
        lists = [pairs[low - ends[0] : high - ends[0]] for low, high in pairwise(ends)]
        headers = [dict(each) if each else NO_HEADERS for each in lists]
        if not is_text or sum(map(len, headers)) < len(pairs):
            headers = [to_mapping(each) or NO_HEADERS for each in lists]
    fields = [rows["value"].tolist(), rows["key"].tolist(), headers]
    fields += _integers(rows["timestamp"]), _integers(rows["offset"])
    if stream is not None:
        fields += repeat(None), repeat(stream), _integers(rows["raft_index"])
    return [*map(Record, *fields, strict=False)]
