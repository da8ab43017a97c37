"""Each key's newest record, in bounded memory.

Records first replace each other in a window in memory. A full window is appended to a temporary
SQLite database: the records in compressed chunks, and each key with its record's position. The keys
have no index, because random writes to one would be far slower than SQLite's external sort at the
end.
"""

from __future__ import annotations

import sqlite3
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager
from typing import Final, Self, TypeAlias

import lz4.block  # type: ignore[import-untyped]  # it ships no types
import msgspec

from cute_logger.client.record import Record
from cute_logger.common.headers import from_stored, to_stored
from cute_logger.common.partitions import topic_of
from cute_logger.common.units import MiB
from cute_logger.storage.compaction.newest_offsets import KEY_BYTES_MAX, key_digest
from cute_logger.storage.errors import StorageError

WINDOW_BYTES: Final = 32 * MiB
CHUNK_BYTES: Final = MiB
"""Memory of a chunk's records, without the last."""
_RECORD_OVERHEAD_BYTES: Final = 400
_HEADER_OVERHEAD_BYTES: Final = 150

_SCHEMA: Final = """
    PRAGMA journal_mode = OFF;
    PRAGMA temp_store = FILE;
    PRAGMA cache_size = -16384;  -- KiB; each sort takes as much again
    CREATE TABLE chunks (first INTEGER PRIMARY KEY, records BLOB);
    -- `mark` is twice the record's position, plus 1 if it is selected.
    CREATE TABLE keys (key BLOB, mark INTEGER);
    CREATE TABLE omitted (position INTEGER PRIMARY KEY);
"""
_POSITIONS: Final = """
    SELECT max(mark) / 2 AS position FROM keys
    GROUP BY key HAVING max(mark) % 2 AND position NOT IN omitted
"""
_FORWARD: Final = f"{_POSITIONS} ORDER BY position"
_BACKWARD: Final = f"{_POSITIONS} ORDER BY position DESC LIMIT ?"
_LAST: Final = f"SELECT position FROM ({_BACKWARD}) ORDER BY position"  # noqa: S608  # constants
_CHUNK: Final = "SELECT first, records FROM chunks WHERE first <= ? ORDER BY first DESC LIMIT 1"

_Row: TypeAlias = tuple[bytes, bytes, Mapping[str, str], int, int, str, int]
_decode_rows = msgspec.msgpack.Decoder(list[_Row | None]).decode


class NewestRecords:
    """A table that first takes all records in commit order, and then yields each key's newest.

    A topic's partitions share their keys, and different topics do not. Every method blocks, and
    raises StorageError if the temporary folder is full.
    """

    def __init__(self, is_wanted: Callable[[Record], bool]) -> None:
        """A record that fails `is_wanted` replaces its key's older ones, but is not yielded."""
        self.keyless_count = 0
        """Number of records that were left out because they have no key."""
        self._is_wanted = is_wanted
        self._window: dict[bytes, Record] = {}
        """The latest records by topic and key, in commit order."""
        self._window_bytes = 0
        self._next_position = 0
        self._prefixes = _TopicPrefixes()
        self._database = sqlite3.connect("")  # a file without a name, created when it is needed
        self._database.executescript(_SCHEMA)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._database.close()

    def add(self, records: Iterable[Record]) -> None:
        """Take the next records of the global order."""
        window, prefixes = self._window, self._prefixes
        for record in records:
            if record.key is None:
                self.keyless_count += 1
                continue
            name = prefixes[record.stream] + record.key
            if (replaced := window.pop(name, None)) is not None:
                self._window_bytes -= _size_of(replaced)
            window[name] = record
            self._window_bytes += _size_of(record)
            if self._window_bytes > WINDOW_BYTES:
                self._write_window()

    def batches(
        self, *, last: int | None = None, is_reverse: bool = False, with_streams: bool = True
    ) -> Iterator[list[Record]]:
        """Yield the wanted newest records in commit order, without tombstones.

        `last` selects only that many from the end. Unless `with_streams`, they are like records of
        a single partition, which have no `stream` and `index`.
        """
        self._write_window()
        with _reporting_failures():
            if is_reverse or last is not None:
                limit = -1 if last is None else min(last, self._next_position)
                positions = self._database.execute(_BACKWARD if is_reverse else _LAST, [limit])
            else:
                positions = self._database.execute(_FORWARD)
            for rows in self._rows_at(positions):
                yield [_record_of(row, with_streams) for row in rows.values()]

    def omit(self, is_omitted: Callable[[Record], bool]) -> int:
        """Leave out some of the wanted newest records, after the last `add`; return how many."""
        self._write_window()
        count = 0
        with _reporting_failures():
            for rows in self._rows_at(self._database.execute(_FORWARD)):
                found = [[at] for at, row in rows.items() if is_omitted(_record_of(row, True))]
                self._database.executemany("INSERT INTO omitted VALUES (?)", found)
                count += len(found)
        return count

    def _rows_at(self, positions: Iterable[tuple[int]]) -> Iterator[dict[int, _Row]]:
        """Yield the rows by position, those of one chunk together."""
        first, rows, batch = 0, list[_Row | None](), dict[int, _Row]()
        for (position,) in positions:
            if not 0 <= position - first < len(rows):
                if batch:
                    yield batch
                first, stored = self._database.execute(_CHUNK, [position]).fetchone()
                rows, batch = _decode_rows(lz4.block.decompress(stored)), {}
            row = rows[position - first]
            assert row is not None
            batch[position] = row
        if batch:
            yield batch

    def _write_window(self) -> None:
        chunk: dict[bytes, Record] = {}
        size = 0
        for name, record in self._window.items():
            chunk[name] = record
            size += _size_of(record)
            if size > CHUNK_BYTES:
                self._write_chunk(chunk)
                chunk, size = {}, 0
        if chunk:
            self._write_chunk(chunk)
        self._window.clear()
        self._window_bytes = 0

    def _write_chunk(self, records: dict[bytes, Record]) -> None:
        first, is_wanted = self._next_position, self._is_wanted
        rows = [
            _row_of(record) if record.value is not None and is_wanted(record) else None
            for record in records.values()
        ]
        keys = [name if len(name) <= KEY_BYTES_MAX else key_digest(name) for name in records]
        marks = [2 * position + (row is not None) for position, row in enumerate(rows, first)]
        stored = lz4.block.compress(msgspec.msgpack.encode(rows))
        with _reporting_failures():
            self._database.execute("INSERT INTO chunks VALUES (?, ?)", [first, stored])
            self._database.executemany(
                "INSERT INTO keys VALUES (?, ?)", zip(keys, marks, strict=True)
            )
        self._next_position += len(rows)


class _TopicPrefixes(dict[str, bytes]):
    """For each partition's name, the short prefix that its topic's keys get."""

    def __init__(self) -> None:
        super().__init__()
        self._topics: dict[str, bytes] = {}

    def __missing__(self, stream: str) -> bytes:
        self[stream] = self._topics.setdefault(topic_of(stream), b"%d:" % len(self._topics))
        return self[stream]


def _size_of(record: Record) -> int:
    """Estimate the memory of a record in the window, which has its key twice."""
    size = _RECORD_OVERHEAD_BYTES + 2 * len(record.key) + len(record.value or b"")
    if record.headers:
        for name, value in record.header_list:
            size += _HEADER_OVERHEAD_BYTES + len(name) + len(value or "")
    return size


def _row_of(record: Record) -> _Row:
    return (
        record.value,
        record.key,
        to_stored(record.headers),
        record.timestamp,
        record.offset,
        record.stream,
        record.index,
    )


def _record_of(row: _Row, with_stream: bool) -> Record:
    value, key, stored, timestamp, offset, stream, index = row
    headers = from_stored(stored) if stored else stored
    if with_stream:
        return Record(value, key, headers, timestamp, offset, stream=stream, index=index)
    return Record(value, key, headers, timestamp, offset)


@contextmanager
def _reporting_failures() -> Iterator[None]:
    try:
        yield
    except sqlite3.OperationalError as error:
        raise StorageError(
            f"cannot sort the keys in temporary files: {error}. Set TMPDIR to a folder with room"
            " for a compressed copy of the records, and 150 bytes more for each"
        ) from error
