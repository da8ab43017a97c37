"""Records as Parquet files with one fixed schema, and back. Every function blocks."""

from __future__ import annotations

import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from datetime import date, timedelta
from itertools import accumulate, chain, pairwise, repeat
from tempfile import TemporaryFile
from typing import IO, Any

import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.parquet as pq

from cute_logger.client.record import Record
from cute_logger.common.headers import HeadersView

from .catalog import Catalog, DataFile, HistoryError, file_checksum

_HEADER = pa.struct([("name", pa.string()), ("value", pa.string()), ("value_bytes", pa.binary())])
SCHEMA = pa.schema(
    [
        ("partition", pa.int32()),
        ("generation", pa.int32()),
        ("offset", pa.int64()),
        ("raft_index", pa.int64()),
        ("timestamp", pa.timestamp("ms", "UTC")),
        ("key", pa.string()),
        ("value", pa.string()),
        ("headers", pa.list_(_HEADER)),
        ("key_bytes", pa.binary()),
        ("value_bytes", pa.binary()),
        ("timestamp_ms", pa.int64()),
    ]
)
_NUMBERS = ["offset", "raft_index", "timestamp"]
_OPTIONS = {
    "compression": "zstd",
    "compression_level": 3,
    "column_encoding": dict.fromkeys(_NUMBERS, "DELTA_BINARY_PACKED"),
    "use_dictionary": ["partition", "generation", "headers.list.element.name"],
    "write_statistics": ["partition", "generation", *_NUMBERS],
    "write_page_checksum": True,
}

COMMIT_BYTES = 128_000_000
BUFFER_BYTES = 16 << 20
"""Uncompressed size of the rows that are written together, as one row group for each day."""
ROW_GROUPS_MAX = 2000
"""Row groups in a commit; their metadata is in memory until the files are closed."""
DAYS_FREE, DAYS_MAX, DAY_RECORDS = 16, 400, 1000
"""See `Writer._open_file_for`."""
_DAY_MS = 86_400_000
_LAST_MS = 253_402_300_799_999
"""The end of the year 9999. Engines fail a whole query on a timestamp far beyond it."""
_DECODED_ROWS = 8192
SORT_BYTES_MAX = 128 << 20
"""Uncompressed size up to which a single file's rows may be in any order."""
_ORDER = ["partition", "generation", "offset"]


def _text_and_bytes(items: Sequence[bytes | str | None]) -> tuple[Any, Any]:
    """Return a column of the items that are valid UTF-8, and one of the others."""
    data = pa.array(items, pa.binary())
    try:
        return data.cast(pa.string()), pa.nulls(len(data), pa.binary())
    except pa.ArrowInvalid:
        is_text = pa.array([not isinstance(each, bytes) or _is_utf8(each) for each in items])
        texts = [each if fits else None for each, fits in zip(items, is_text.tolist(), strict=True)]
        return pa.array(texts, pa.string()), pc.if_else(is_text, None, data)


def _is_utf8(data: bytes) -> bool:
    try:
        data.decode()
    except UnicodeDecodeError:
        return False
    return True


def _to_table(records: Sequence[Record], partition: int, generation: int) -> Any:
    key, key_bytes = _text_and_bytes([each.key for each in records])
    value, value_bytes = _text_and_bytes([each.value for each in records])
    lists = [
        each.pairs if isinstance(each, HeadersView) else each.items()
        for each in (record.headers for record in records)
    ]
    flat = [*chain.from_iterable(chain.from_iterable(lists))]
    columns = [pa.array(flat[::2], pa.string()), *_text_and_bytes(flat[1::2])]
    headers = pa.ListArray.from_arrays(
        pa.array([0, *accumulate(map(len, lists))], pa.int32()),
        pa.StructArray.from_arrays(columns, fields=[*_HEADER]),
    )
    ms = pa.array([each.timestamp for each in records], pa.int64())
    is_date = pc.and_(pc.greater_equal(ms, 0), pc.less_equal(ms, _LAST_MS))
    return pa.table(
        [
            *(pa.repeat(pa.scalar(n, pa.int32()), len(records)) for n in (partition, generation)),
            [each.offset for each in records],
            [each.index for each in records],
            pc.if_else(is_date, ms, None).cast(SCHEMA.field("timestamp").type),
            *(key, value, headers, key_bytes, value_bytes),
            pc.if_else(is_date, None, ms),
        ],
        schema=SCHEMA,
    )


def _timestamps(table: Any) -> Any:
    return pc.coalesce(table["timestamp"].cast(pa.int64()), table["timestamp_ms"])


def _to_records(batch: Any) -> list[Record]:
    key, value = (
        pc.coalesce(batch[name].cast(pa.binary()), batch[f"{name}_bytes"]).tolist()
        for name in ("key", "value")
    )
    names, texts, data = (each.tolist() for each in batch["headers"].flatten().flatten())
    pairs = [*zip(names, (d or t for t, d in zip(texts, data, strict=True)), strict=True)]
    ends = accumulate(batch["headers"].value_lengths().tolist(), initial=0)
    lists = [pairs[start:end] for start, end in pairwise(ends)]
    ms, offsets = _timestamps(batch).tolist(), batch["offset"].tolist()
    indexes = batch["raft_index"].tolist()
    return [*map(Record, value, key, repeat(None), ms, offsets, lists, repeat(None), indexes)]


def newest_timestamp(content: IO[bytes]) -> int:
    batches = pq.ParquetFile(content).iter_batches(columns=["timestamp", "timestamp_ms"])
    return max(int(pc.max(_timestamps(batch)).as_py()) for batch in batches)


def read_single_file(content: IO[bytes]) -> Iterator[tuple[int | None, list[Record]]]:
    """Yield records with their partition, each partition's in order. Raises HistoryError.

    A query engine may have rewritten the file, with other types, more columns and another order.
    The partition is None if the file has exactly our schema: its name tells it then.
    """
    try:
        file = pq.ParquetFile(content, page_checksum_verification=True)
        if missing := [name for name in SCHEMA.names if name not in file.schema_arrow.names]:
            raise HistoryError(
                "expected a Parquet file of `cute history`, got other columns:"
                f" it lacks {', '.join(missing)}"
            )
        batches, is_ours = _normalized_batches(file), file.schema_arrow.equals(SCHEMA)
        for batch in batches if _is_in_order(file) else _sorted_batches(batches):
            for partition in batch["partition"].unique():
                rows = batch.filter(pc.equal(batch["partition"], partition))
                yield None if is_ours else partition.as_py(), _to_records(rows)
    except (pa.ArrowException, OSError) as error:
        raise HistoryError(f"invalid Parquet file: {error}") from error


def _normalized_batches(file: Any) -> Iterator[Any]:
    for group in range(file.num_row_groups):
        for batch in file.iter_batches(_DECODED_ROWS, [group], SCHEMA.names, use_threads=False):
            yield batch.select(SCHEMA.names).cast(SCHEMA)


def _is_in_order(file: Any) -> bool:
    """Return whether each partition's rows ascend. Raises HistoryError for an invalid row."""
    is_in_order, last = True, dict[int, tuple[int, int]]()
    for batch in _normalized_batches(file):
        required = {name: batch[name] for name in (*_ORDER, "headers")}
        required["timestamp"] = _timestamps(batch)
        required["headers.name"] = batch["headers"].flatten().flatten()[0]
        for name, column in required.items():
            if column.null_count:
                raise HistoryError(f"expected a value in every row of the column {name}, got null")
        for partition, generation, offset in zip(*(batch[n].tolist() for n in _ORDER), strict=True):
            is_in_order &= last.get(partition, ()) <= (generation, offset)
            last[partition] = generation, offset
    return is_in_order


def _sorted_batches(batches: Iterator[Any]) -> Iterator[Any]:
    held, size = [], 0
    for batch in batches:
        held.append(batch)
        if (size := size + batch.nbytes) > SORT_BYTES_MAX:
            raise HistoryError(f"the file is too large to sort: order it by {', '.join(_ORDER)}")
    table = pa.Table.from_batches(held).sort_by([(name, "ascending") for name in _ORDER])
    yield from table.to_batches(_DECODED_ROWS)


@dataclass
class _OpenFile:
    name: str
    content: IO[bytes]
    writer: Any
    min_timestamp: int = 2**63
    max_timestamp: int = -(2**63)
    records: int = 0


class Writer(ExitStack):
    """The files of one commit, as temporary files that last until this context ends."""

    def __init__(self, catalog: Catalog, generation: int) -> None:
        super().__init__()
        self._catalog = catalog
        self._generation = generation
        self._files: dict[int, _OpenFile] = {}
        """The files, by day since 1970."""
        self._buffer: list[Any] = []
        self._buffered_bytes = 0
        self._row_groups = 0

    @property
    def is_full(self) -> bool:
        size = sum(file.content.tell() for file in self._files.values())
        return size >= COMMIT_BYTES or self._row_groups >= ROW_GROUPS_MAX

    def add(self, records: Sequence[Record]) -> int:
        """Add records with ascending offsets; return their uncompressed size."""
        self._buffer.append(_to_table(records, self._catalog.partition, self._generation))
        size: int = self._buffer[-1].nbytes
        self._buffered_bytes += size
        if self._buffered_bytes >= BUFFER_BYTES:
            self._flush()
        return size

    def _flush(self) -> None:
        table, self._buffer, self._buffered_bytes = pa.concat_tables(self._buffer), [], 0
        days = pc.divide(table["timestamp"].cast(pa.int64()), _DAY_MS).fill_null(0)
        by_file: dict[int, list[int]] = {}
        for each in pc.value_counts(days).tolist():  # in the order of their first records
            day = self._open_file_for(each["values"], each["counts"], table["offset"][0].as_py())
            by_file.setdefault(day, []).append(each["values"])
        for day, some in by_file.items():
            rows = table if len(by_file) == 1 else table.filter(pc.is_in(days, pa.array(some)))
            file, span = self._files[day], pc.min_max(_timestamps(rows)).as_py()
            file.writer.write_table(rows, row_group_size=len(rows))
            file.min_timestamp = min(file.min_timestamp, span["min"])
            file.max_timestamp = max(file.max_timestamp, span["max"])
            file.records += len(rows)
            self._row_groups += 1

    def _open_file_for(self, day: int, count: int, offset: int) -> int:
        """Open the file for `count` records of a day, and return its day: that one, or else 0.

        The first few days get their own files, and so do busy days, and past days that ascend as in
        a backfill. So scattered timestamps cause a few files only.
        """
        today = int(time.time() * 1000) // _DAY_MS
        is_next = max((each for each in self._files if each <= today), default=0) < day <= today
        most = DAYS_MAX if is_next or count >= DAY_RECORDS else DAYS_FREE
        if day not in self._files and len(self._files) >= most:
            day = 0
        if day not in self._files:
            folder = f"stream={self._catalog.stream}/date={date(1970, 1, 1) + timedelta(day)}"
            name = f"{folder}/{self._catalog.partition}-{self._generation}-{offset:020}.parquet"
            content = self.enter_context(TemporaryFile())  # noqa: SIM115
            writer = self.enter_context(pq.ParquetWriter(content, SCHEMA, **_OPTIONS))
            self._files[day] = _OpenFile(name, content, writer)
        return day

    def finish(self) -> tuple[list[DataFile], list[IO[bytes]]]:
        """Complete the files; return their descriptions and their contents."""
        if self._buffer:
            self._flush()
        files = []
        for file in self._files.values():
            file.writer.close()
            size, span = file.content.tell(), (file.min_timestamp, file.max_timestamp)
            files.append(
                DataFile(file.name, file.records, size, file_checksum(file.content), *span)
            )
        return files, [file.content for file in self._files.values()]


def read_records(contents: Sequence[IO[bytes]], start: int = 0) -> Iterator[list[Record]]:
    """Yield the records of one commit's files from offset `start` on, ascending.

    Only row groups that were written together overlap, and only those are in memory together.
    Raises HistoryError.
    """
    try:
        groups = []
        for content in contents:
            file = pq.ParquetFile(content, page_checksum_verification=True)
            if not file.schema_arrow.equals(SCHEMA):
                raise HistoryError("expected a Parquet file of `cute history`, got other columns")
            for number in range(file.num_row_groups):
                span = file.metadata.row_group(number).column(SCHEMA.names.index("offset"))
                groups.append((span.statistics.min, span.statistics.max, file, number))
        groups = sorted((each for each in groups if each[1] >= start), key=lambda each: -each[0])
        while groups:
            tables, last = [], groups[-1][1]
            while groups and groups[-1][0] <= last:
                _, high, file, number = groups.pop()
                tables.append(file.read_row_group(number, use_threads=False))
                last = max(last, high)
            table = pa.concat_tables(tables).sort_by("offset") if tables[1:] else tables[0]
            table = table.slice(pc.sum(pc.less(table["offset"], start)).as_py())
            yield from map(_to_records, table.to_batches(_DECODED_ROWS))
    except (pa.ArrowException, OSError) as error:
        raise HistoryError(f"invalid Parquet file: {error}") from error


def read_published(
    catalog: Catalog, files: Sequence[DataFile], start: int = 0
) -> Iterator[list[Record]]:
    """Download and check files of one commit; yield their records as `read_records` does."""
    with ExitStack() as stack:
        yield from read_records([stack.enter_context(catalog.download(f)) for f in files], start)
