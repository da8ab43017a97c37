"""Batches as bytes: the one that a client sends, and the stored ones that a read returns.

    header   crc u32 │ magic "CL" │ version u8 │ codec u8 │ size u32 │ count u32 │ span u32
             base_offset u64 │ timestamp i64 │ max_timestamp i64 │ term u64 │ index u64
             producer_id u64 │ producer_epoch u32 │ sequence u64 │ chain 16 bytes
    body     msgpack: [[key, value, headers | nil, timestamp | nil], …]; where compaction left gaps
             (count ≠ span) each row ends with its offset less the base offset

Little-endian. The CRC-32C covers all bytes after it. Codec 0 is a plain body, 1 one zstd frame, 2
one lz4 frame. The libraries for these are imported when they are first needed.
"""

from __future__ import annotations

import asyncio
import struct
import sys
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from functools import cache
from itertools import repeat, starmap
from typing import Any, TypeAlias, cast

import msgspec

from ...common.headers import from_stored, to_stored
from ...common.signals import reraise_if_from_handler
from ..host.lazy import importing
from ..record import NO_HEADERS, Record
from .wire import MalformedResponse

CODECS = {"zstd": 1, "lz4": 2}
"""Codec numbers by the names that callers use; no compression is codec 0."""
HEADER_SIZE = 96
BARE_ROW_BYTES = 7
"""Encoding overhead of a record that has only a value, in bytes, accurate to within two."""
BODY_BYTES_MAX = 16 * 1024 * 1024
"""Largest size to which a body is decompressed, whatever its frame claims."""

_HEADER = struct.Struct("<IHBBIIIQqqQQQIQ16s")
_MAGIC = int.from_bytes(b"CL", "little")
_VERSION = 1
_NO_PRODUCER = 2**64 - 1
_TINY_BYTES = 64
_INLINE_BYTES_MAX = 256 * 1024
_ZSTD_LEVEL = 3
_ZSTD_WINDOW_LOG_MAX = 23
_LZ4_RATIO_MAX = 255
_COUNT_MAX = 10_000
_TOO_LARGE = (None, None, {"cute-unreadable": "too large"}, None)

_PackedRow: TypeAlias = tuple[bytes | None, bytes | None, dict[str, str] | None, int | None]
_SparseRow: TypeAlias = tuple[
    bytes | None, bytes | None, dict[str, str] | None, int | None, int
]  # fmt: skip


_encoder = msgspec.msgpack.Encoder()
# Typed decoding stops at the first byte that does not fit: time and memory depend on a body's size,
# whatever lengths it claims.
_decoder = msgspec.msgpack.Decoder(list[_PackedRow])
_sparse_decoder = msgspec.msgpack.Decoder(list[_SparseRow])


# --- sending


class RecordRow(msgspec.Struct, array_like=True, gc=False):
    """A record in its packed form. Functions that take rows also take bare values as bytes."""

    key: bytes | None
    value: bytes | None
    headers: Mapping[str, str] | None = None
    timestamp: int | None = None


def to_row(record: Record) -> RecordRow:
    """Return a checked record as a row."""
    headers = to_stored(record.headers) if record.headers else None
    timestamp = record.timestamp and int(record.timestamp)  # the packer refuses subclasses
    return RecordRow(record.key, record.value, headers, timestamp)


def row_size(row: RecordRow) -> int:
    """Return how many bytes `row` takes in a body, give or take ten.

    Raises ValueError for headers that are not valid Unicode.
    """
    size = BARE_ROW_BYTES + len(row.value or b"")
    if row.key is not None:
        size += 1 + len(row.key)
    if row.headers is not None:
        size += len(_encoder.encode(row.headers)) - 1
    if row.timestamp is not None:
        size += 8
    return size


class PackedBody(msgspec.Struct, frozen=True, gc=False):
    """The encoded and possibly compressed body of one batch, without its header."""

    body: bytes
    codec: int
    count: int
    max_timestamp: int
    """Largest timestamp of the records; 0 if none has a timestamp."""

    def with_stamp(self, producer: tuple[int, int, int] | None = None) -> bytes:
        """Return the complete batch with header and CRC; `producer` is (id, epoch, sequence)."""
        body, count, crc32c = self.body, self.count, _crc32c()
        producer_id, epoch, sequence = producer or (_NO_PRODUCER, 0, 0)
        header = _HEADER.pack(
            0, _MAGIC, _VERSION, self.codec, HEADER_SIZE + len(body), count, count,
            0, 0, self.max_timestamp, 0, 0, producer_id, epoch, sequence, b"",
        )[4:]  # fmt: skip
        return b"".join((crc32c(body, crc32c(header)).to_bytes(4, "little"), header, body))


def pack_rows(rows: Sequence[RecordRow | bytes], compression: str | None = None) -> PackedBody:
    """Return rows as one body, compressed if that makes it smaller."""
    max_timestamp = 0
    if len(rows) == 1 and isinstance(only := rows[0], RecordRow):
        whole, max_timestamp = [only], only.timestamp or 0
    elif set(map(type, rows)) == {bytes}:
        whole = [*map(RecordRow, repeat(None), cast("Sequence[bytes]", rows))]
    else:
        whole = [row if isinstance(row, RecordRow) else RecordRow(None, row) for row in rows]
        stamps = [row.timestamp for row in whole if row.timestamp is not None]
        max_timestamp = max(stamps, default=0)
    packed = PackedBody(_encoder.encode(whole), 0, len(rows), max_timestamp)
    return packed if compression is None else _compress_body(packed, CODECS[compression])


def packed_size(rows: Sequence[RecordRow | bytes]) -> int:
    """Return about how many bytes `rows` take in a body, in less time than `row_size` needs."""
    return len(_encoder.encode(rows))


def unpack_rows(packed: PackedBody) -> list[RecordRow | bytes]:
    """Return the rows that `pack_rows` has packed."""
    return [*starmap(RecordRow, _decode_rows(packed.with_stamp()))]


async def pack_rows_in_thread(
    rows: Sequence[RecordRow | bytes], compression: str | None
) -> PackedBody:
    """Do what `pack_rows` does, on another thread if compressing may take some milliseconds."""
    packed = pack_rows(rows)
    if compression is None:
        return packed
    if len(packed.body) > _INLINE_BYTES_MAX:
        return await asyncio.to_thread(_compress_body, packed, CODECS[compression])
    return _compress_body(packed, CODECS[compression])


def _compress_body(packed: PackedBody, codec: int) -> PackedBody:
    body = packed.body
    if len(body) < _TINY_BYTES:
        return packed
    smaller = _zstd().compress(body, _ZSTD_LEVEL) if codec == 1 else _lz4().compress(body)
    return (
        packed
        if len(smaller) >= len(body)
        else PackedBody(smaller, codec, packed.count, packed.max_timestamp)
    )


def largest_record(batch: bytes) -> int:
    """Return the size of the largest record, key and value, in a batch that this client packed."""
    return max(len(key or b"") + len(value or b"") for key, value, *_ in _decode_rows(batch))


def to_http_append(batch: bytes, conditions: Mapping[str, object]) -> bytes:
    """Convert a packed batch to the msgpack body of an HTTP append. Unlike the URL's query string,
    that body can carry conditions of any length.
    """
    names = ("key", "value", "headers", "timestamp")
    shape: dict[str, object] = {
        "records": [
            {name: each for name, each in named if each is not None or name == "value"}
            for named in (zip(names, row, strict=True) for row in _decode_rows(batch))
        ],
        "if": conditions,
    }
    producer_id, epoch, sequence = _HEADER.unpack_from(batch)[12:15]
    if producer_id != _NO_PRODUCER:
        shape["producer"] = {"id": producer_id, "epoch": epoch, "sequence": sequence}
    return _encoder.encode(shape)


def _decode_rows(batch: bytes) -> list[_PackedRow]:
    """Decode the rows of a batch that this client packed."""
    codec, body = _HEADER.unpack_from(batch)[3], batch[HEADER_SIZE:]
    if codec:
        body = _zstd().decompress(body) if codec == 1 else _lz4().decompress(body)
    return _decoder.decode(body)


# --- reading


class Cut(msgspec.Struct):
    """The records to decode from received batches: offsets in [start, end), limited by record count
    and by size.
    """

    start: int
    end: int
    limit: int | None
    """Maximum number of records; None for all."""
    bytes_max: int
    """Limit of unpacked bytes; the first batch is always read."""
    append_time: bool = False
    """True if the records get their `append_time`."""


def decode_batches(batches: bytes, cut: Cut) -> tuple[list[Record], int]:
    """Return the requested records of the batches, and the next offset.

    Raises MalformedResponse.
    """
    records: list[Record] = []
    next_offset, position, looked_at = cut.start, 0, 0
    view = memoryview(batches)
    limit = sys.maxsize if cut.limit is None else cut.limit
    while position < len(view) and len(records) < limit:
        batch = ReceivedBatch(view, position)
        position += batch.size
        if batch.next_offset <= cut.start:  # an earlier call has decoded it
            continue
        body = batch.body()
        if looked_at and looked_at + len(body) > cut.bytes_max:
            return records, next_offset
        looked_at += len(body)
        records += batch.records(body, cut)
        next_offset = min(batch.next_offset, cut.end)
    if len(records) > limit:
        first_left = records[limit].offset
        assert first_left is not None
        next_offset = first_left
        del records[limit:]
    return records, next_offset


def first_offset_of(batches: bytes) -> int | None:
    """Return the base offset in the first header, unchecked; None if there is no header."""
    return _HEADER.unpack_from(batches)[7] if len(batches) >= HEADER_SIZE else None


class ReceivedBatch:
    """One of the stored batches in a response. Every method raises MalformedResponse."""

    __slots__ = ("_base", "_codec", "_data", "_timestamp", "count", "next_offset", "size")

    def __init__(self, batches: memoryview, position: int) -> None:
        """Parse the header at `position`, and verify the batch."""
        try:
            header = _HEADER.unpack_from(batches, position)
        except struct.error as error:
            raise MalformedResponse("truncated batch data") from error
        self._codec: int = header[3]
        self.size: int = header[4]
        self.count: int = header[5]
        self._base: int = header[7]
        self.next_offset: int = header[7] + header[6]
        self._timestamp: int = header[8]
        self._data = batches[position : position + self.size]
        _check_batch(header, self._data)

    def body(self) -> bytes | memoryview:
        """Return the decompressed body."""
        return _decompress_body(self._codec, self._data[HEADER_SIZE:], self.count)

    def records(self, body: bytes | memoryview, cut: Cut) -> list[Record]:
        """Return the records of `body` whose offsets are in the range of `cut`."""
        base, timestamp = self._base, self._timestamp
        if base + self.count == self.next_offset:
            rows = _decode_with(_decoder, body)
            offsets: Sequence[int] = range(base, self.next_offset)
        else:
            sparse = _decode_with(_sparse_decoder, body)
            rows, offsets = [row[:4] for row in sparse], [base + row[4] for row in sparse]
        _check_count(self.count, len(rows))
        if offsets and (offsets[0] < cut.start or self.next_offset > cut.end):
            kept = [at for at, offset in enumerate(offsets) if cut.start <= offset < cut.end]
            offsets, rows = [offsets[at] for at in kept], [rows[at] for at in kept]
        append_time = timestamp if cut.append_time else None
        return [
            Record(
                value,
                key,
                from_stored(headers) if headers else NO_HEADERS,
                timestamp if own is None else own,
                offset,
                None,  # positional arguments are faster
                None,
                None,
                append_time,
            )
            for (key, value, headers, own), offset in zip(rows, offsets, strict=True)
        ]


def _check_batch(header: tuple[Any, ...], data: memoryview) -> None:
    crc, magic, version, _, size = header[:5]
    if (magic, version) != (_MAGIC, _VERSION) or not HEADER_SIZE <= size == len(data):
        raise MalformedResponse(
            f"invalid or truncated batch: magic {magic:#06x}, version {version}"
        )
    if _crc32c()(data[4:]) != crc:
        raise MalformedResponse("batch checksum mismatch")


def _check_count(expected: int, count: int) -> None:
    if count != expected:
        raise MalformedResponse(f"expected {expected} records in the batch, got {count}")


def _decode_with[T](decoder: msgspec.msgpack.Decoder[T], data: bytes | memoryview) -> T:
    try:
        return decoder.decode(data)
    except (msgspec.MsgspecError, ValueError, RecursionError) as error:
        reraise_if_from_handler(error)
        raise MalformedResponse(f"cannot decode the batch's records: {error}") from error


# --- codecs


def _decompress_body(codec: int, body: memoryview, count: int) -> bytes | memoryview:
    """Return the decompressed body of a batch.

    If it exceeds `BODY_BYTES_MAX`, return placeholder records, as a node's own reads do. Version
    0.3.0 could store such oversized batches of dead letters.
    """
    if codec == 0:
        return body
    if codec not in (1, 2):
        raise MalformedResponse(f"compression codec {codec} is not supported by this client")
    make, failures = _DECOMPRESSORS[codec]()
    plain_max = BODY_BYTES_MAX if codec == 1 else min(BODY_BYTES_MAX, _LZ4_RATIO_MAX * len(body))
    try:
        decompressor = make()
        plain: bytes = decompressor.decompress(body, plain_max)
    except failures as error:
        reraise_if_from_handler(error)
        raise MalformedResponse(f"cannot decompress the batch: {error}") from error
    if not decompressor.eof and len(plain) == BODY_BYTES_MAX and count <= _COUNT_MAX:
        placeholders = _encoder.encode([_TOO_LARGE] * count)
        if placeholders.startswith(plain[: 1 if count < 16 else 3]):  # an array of as many rows
            return placeholders
    if not decompressor.eof or decompressor.unused_data:
        raise MalformedResponse("batch body is not exactly one compressed frame")
    return plain


def import_codecs(compression: str | None) -> None:
    """Import the libraries that a batch with `compression` needs."""
    _crc32c()
    if compression is not None:
        (_zstd if CODECS[compression] == 1 else _lz4)()


@cache
def import_decoders() -> None:
    """Import the libraries that any stored batch may need."""
    for compression in CODECS:
        with suppress(ImportError):  # an error only once a batch needs it
            import_codecs(compression)


def has_decoders() -> bool:
    """Return whether `import_decoders` has run."""
    return import_decoders.cache_info().currsize > 0


@cache
def _crc32c() -> Callable[..., int]:
    with importing:
        from crc32c import crc32c
    return crc32c


@cache
def _zstd() -> Any:
    with importing:
        from compression import zstd
    return zstd


@cache
def _lz4() -> Any:
    with importing:
        import lz4.frame  # type: ignore[import-untyped]  # it ships no types
    return lz4.frame


def _zstd_decompressor() -> tuple[Callable[[], Any], type[Exception]]:
    zstd = _zstd()
    options = {zstd.DecompressionParameter.window_log_max: _ZSTD_WINDOW_LOG_MAX}
    return lambda: zstd.ZstdDecompressor(options=options), zstd.ZstdError


def _lz4_decompressor() -> tuple[Callable[[], Any], type[Exception]]:
    return _lz4().LZ4FrameDecompressor, RuntimeError


_DECOMPRESSORS = {1: _zstd_decompressor, 2: _lz4_decompressor}
