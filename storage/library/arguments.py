"""Checks of a program's arguments. They run before the log changes anything."""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping
from datetime import date
from typing import Any

import msgspec

from ..batches.batch import BATCH_BYTES_MAX, BATCH_HEADER_SIZE, BODY_BYTES_MAX, Batch
from ..batches.record import Record, decode_rows, encode_records
from ..errors import CorruptBatch

_DATA_TYPES = (bytes, str, bytearray, memoryview)


def encode_checked(records: Iterable[Record | bytes | str]) -> tuple[bytes, list[int | None]]:
    """Return a body that is known to decode, and each record's own timestamp.

    Raises TypeError, ValueError.
    """
    if not isinstance(records, list) and isinstance(records, (*_DATA_TYPES, Record, Mapping)):
        raise TypeError(
            f"records: expected a list of records, got {type(records).__name__};"
            " for one record, call append_records([Record(value)])"
        )
    given: list[Any] = list(records)
    if not given:
        raise ValueError("a batch must contain at least one record")
    try:
        body = encode_records(given)
        rows = decode_rows(body)
    except CorruptBatch, AttributeError, TypeError, ValueError, OverflowError, BufferError:
        body = encode_records([_convert(record, number) for number, record in enumerate(given)])
        rows = decode_rows(body)
    if len(body) > BODY_BYTES_MAX:
        raise ValueError(
            f"batch of {BATCH_HEADER_SIZE + len(body)} bytes exceeds the limit of"
            f" {BATCH_BYTES_MAX}; append fewer or smaller records in one call"
        )
    return body, [timestamp for _, _, _, timestamp in rows]


def _convert(record: Any, number: int) -> Record:
    """Return the record with text as UTF-8, or raise an error that names its invalid field."""
    name = f"records[{number}]"
    if isinstance(record, _DATA_TYPES):
        return Record(_to_bytes(record, name))
    try:
        value, key, headers, timestamp = record.value, record.key, record.headers, record.timestamp
    except AttributeError:
        kind = type(record).__name__
        raise TypeError(
            f"{name}: expected a Record, bytes or str, got {kind};"
            " serialize it first, for example with json.dumps"
        ) from None
    return Record(
        _to_bytes(value, f"{name}.value"),
        _to_bytes(key, f"{name}.key"),
        _to_headers(headers, f"{name}.headers") if headers else {},
        None if timestamp is None else to_timestamp(timestamp, f"{name}.timestamp"),
    )


def _to_bytes(data: object, name: str) -> bytes | None:
    if data is None:
        return None
    if isinstance(data, str):
        try:
            return data.encode()
        except UnicodeEncodeError as error:
            error.reason += f" in {name}; pass bytes instead"
            raise
    if isinstance(data, bytes | bytearray | memoryview):
        return bytes(data)
    raise TypeError(
        f"{name}: expected bytes, str or None, got {type(data).__name__};"
        " serialize it first, for example with json.dumps"
    )


def _to_headers(headers: object, name: str) -> dict[str, str]:
    if not isinstance(headers, Mapping):
        raise TypeError(f"{name}: expected a mapping of str to str, got {type(headers).__name__}")
    try:
        # The encoder decides what is text: an enum or a UUID is stored as a string.
        return msgspec.msgpack.decode(msgspec.msgpack.encode(dict(headers)), type=dict[str, str])
    except (msgspec.ValidationError, TypeError, OverflowError) as error:
        raise TypeError(f"{name}: expected str names and values; convert them: {error}") from None


def to_timestamp(timestamp: Any, name: str) -> int:
    """Return a timestamp that a batch can store. Raises ValueError."""
    if not hasattr(timestamp, "__index__") or not -(2**63) <= timestamp < 2**63:
        raise ValueError(
            f"{name}: expected milliseconds since the epoch as a 64-bit int, got {timestamp!r};"
            " omit it, or pass int(time.time() * 1000)"
        )
    return int(timestamp)


def check_not_moment(timestamp: Any) -> None:
    """Raise TypeError for a date or a text, where a number of milliseconds is expected."""
    if isinstance(timestamp, date | str):
        raise TypeError(
            f"timestamp: expected milliseconds since the epoch, got {timestamp!r};"
            " for a datetime, pass int(moment.timestamp() * 1000)"
        )


def to_offset(offset: Any, name: str) -> int:
    """Return a number such as `end / 2` as an int, rounded down. Raises TypeError."""
    try:
        rounded: int = math.floor(offset)
    except TypeError, ValueError, OverflowError:
        raise TypeError(f"{name}: expected an offset as an int, got {offset!r}") from None
    return rounded


def check_numbers(**numbers: object) -> None:
    """Raise TypeError for an argument that is not a number."""
    for name, number in numbers.items():
        if not hasattr(number, "__float__"):
            raise TypeError(f"{name}: expected an int, got {number!r}")


def to_batches(batches: object) -> list[Batch]:
    """Return the argument of `Log.append` as a list. Raises TypeError."""
    if isinstance(batches, Batch):
        raise TypeError("batches: expected a list, got one Batch; call append([batch])")
    given: list[Any] = [batches]
    if isinstance(batches, Iterable) and not isinstance(batches, _DATA_TYPES):
        given = list(batches)
    for batch in given:
        if not isinstance(batch, Batch):
            raise TypeError(
                f"batches: expected Batch objects, got {type(batch).__name__};"
                " to append a value, call append_records([Record(value)])"
            )
    return given
