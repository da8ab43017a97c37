"""The value by which a secondary index finds a record, and its order-preserving encoding.

A *source* says where the value is: `key`, `header:NAME`, or `value:` and a JSON pointer (RFC 6901;
`value:` alone is the whole value). A value's bytes count as JSON if all of them are one JSON text,
else as msgpack if they are one msgpack object; otherwise the record is not in the index. Nor is one
that has nothing there, an array or object there, NaN, a document nested deeper than NESTING_MAX or
larger than DOCUMENT_BYTES_MAX. Nothing that a client can send raises.

Values are ordered null < false < true < numbers < texts. Numbers are compared exactly, whatever
their size and type; texts (msgpack's binary too) byte by byte. In an index a value is

    null, false, true   one byte: 1, 2, 3
    number              4 │ float64, order-preserving, 8 │ what is missing to the exact integer
    text                5 │ bytes, 00 as 00 ff │ 00 00

and `memcmp` orders these like the values. A text is cut to TEXT_BYTES_MAX: a search that meets a
cut one compares the record itself.
"""

from __future__ import annotations

import math
import re
import struct
from collections.abc import Callable, Iterable, Mapping
from functools import partial
from typing import Any, Final, Literal, NamedTuple, TypeAlias

import msgspec

from ..batches.record import StoredRecord

NESTING_MAX: Final = 64
DOCUMENT_BYTES_MAX: Final = 1 << 20
TEXT_BYTES_MAX: Final = 480
POINTER_PARTS_MAX: Final = 32

NULL, FALSE, TRUE, NUMBER, TEXT = 1, 2, 3, 4, 5

_PLACE = re.compile(r"0|[1-9][0-9]{0,8}", re.ASCII)
_FLOAT = struct.Struct(">d")
_BITS = struct.Struct(">Q")
_OFFSET = _BITS.pack
_SIGN = 1 << 63
_EXACT = 0x80
_TEXT_TAG = bytes([TEXT])
_END = b"\0\0"
_BAD_DOCUMENT = (msgspec.MsgspecError, ValueError, TypeError, OverflowError, RecursionError)


TermType: TypeAlias = Literal["auto", "text", "json"]
"""The type of a search term: literal `text`, or `json`.

`auto` means JSON if the index is on the record's value and the term parses as JSON, else text.
"""


class Value(NamedTuple):
    """A record's indexed value; values compare in the order of the index."""

    rank: int
    exact: Any
    """The number or the bytes; 0 for null, false and true."""


Find: TypeAlias = Callable[[StoredRecord], Value | None]


class Source(NamedTuple):
    """The place of a record's indexed value, as functions that extract and parse such values."""

    find: Find
    """A function that returns a record's value, None if it has none."""
    entries: Callable[[Iterable[StoredRecord]], list[bytes]]
    """A function that returns the tree keys (encoded value, offset) of the records with a value."""
    parse: Callable[[bytes], Value]
    """A function that parses a search term: as text, or as a JSON scalar if values are JSON."""
    needle: Callable[[bytes], bytes] | None
    """A function that returns bytes found in every batch with a given text; None for JSON."""


def source_of(on: str) -> Source:
    """Parse `key`, `header:NAME`, `value:` or `value:/pointer`. Raises ValueError."""
    kind, colon, rest = on.partition(":")
    if kind == "key" and not colon:
        return Source(_find_key, _key_entries, text, needle=_counted)
    if kind == "header" and rest:
        return _source(lambda record: _header(record.headers, rest), text, needle=bytes)
    if kind == "value" and colon:
        parts = _parts(rest)
        find = partial(_inside, parts)
        # No needle: JSON can spell one text in many ways.
        return _source(lambda record: find(record.value), parse_literal, needle=None)
    raise ValueError("wanted key, header:NAME or value:/json/pointer")


def _counted(key: bytes) -> bytes:
    """Prefix a key with the last byte of its msgpack length, so `k17` does not match `k170`."""
    return bytes([len(key) & 0xFF]) + key


def _source(
    find: Find, parse: Callable[[bytes], Value], *, needle: Callable[[bytes], bytes] | None
) -> Source:
    def entries(records: Iterable[StoredRecord]) -> list[bytes]:
        found = [(find(record), record.offset) for record in records]
        return [encode(value) + _OFFSET(offset) for value, offset in found if value is not None]

    return Source(find, entries, parse, needle)


def _key_entries(records: Iterable[StoredRecord]) -> list[bytes]:
    """Return the tree keys for an index on record keys, three times as fast as `_source` would."""
    return [
        _TEXT_TAG + key + _END + _OFFSET(record.offset)
        if len(key) <= TEXT_BYTES_MAX and 0 not in key
        else _TEXT_TAG + escaped(key) + _END + _OFFSET(record.offset)
        for record in records
        if (key := record.key) is not None
    ]


def _find_key(record: StoredRecord) -> Value | None:
    key = record.key
    return None if key is None else Value(TEXT, key)


def _header(headers: Mapping[str, str], name: str) -> Value | None:
    found = headers.get(name)
    return None if found is None else Value(TEXT, found.encode())


def _parts(pointer: str) -> list[str]:
    if pointer and not pointer.startswith("/"):
        raise ValueError("a JSON pointer begins with /")
    parts = pointer.split("/")[1:]
    if len(parts) > POINTER_PARTS_MAX:
        raise ValueError(f"a JSON pointer of more than {POINTER_PARTS_MAX} parts")
    for part in parts:
        if "~" in part.replace("~0", "").replace("~1", ""):
            raise ValueError("in a JSON pointer ~ stands as ~0 and / as ~1")
    return [part.replace("~1", "/").replace("~0", "~") for part in parts]


def _inside(parts: list[str], data: bytes | None) -> Value | None:
    if not data or len(data) > DOCUMENT_BYTES_MAX:
        return None
    try:
        found = _document(data)
    except _BAD_DOCUMENT:
        return None
    if len(data) > NESTING_MAX and _is_deep(found):
        return None
    for part in parts:
        if isinstance(found, dict):
            if part not in found:
                return None
            found = found[part]
        elif isinstance(found, list):
            place = _place(part)
            if place is None or place >= len(found):
                return None
            found = found[place]
        else:
            return None
    return value_of(found)


def _place(part: str) -> int | None:
    """Return the array position that a part of a JSON pointer names, if it is a number."""
    return int(part) if _PLACE.fullmatch(part) else None


def _document(data: bytes) -> Any:
    try:
        return msgspec.json.decode(data)
    except _BAD_DOCUMENT:
        return msgspec.msgpack.decode(data)


def _is_deep(document: Any) -> bool:
    """Tell whether nesting exceeds NESTING_MAX: decoding might then fail on a deeper stack."""
    level = [document] if type(document) in (dict, list) else []
    for _ in range(NESTING_MAX):
        if not level:
            return False
        level = [
            child
            for each in level
            for child in (each.values() if type(each) is dict else each)
            if type(child) in (dict, list)
        ]
    return True


def value_of(found: Any) -> Value | None:
    """Return the Value of a decoded JSON or msgpack item; None if it cannot be indexed."""
    kind = type(found)
    if kind is str:
        return Value(TEXT, found.encode())
    if kind is bytes:
        return Value(TEXT, found)
    if found is None:
        return Value(NULL, 0)
    if kind is bool:
        return Value(TRUE if found else FALSE, 0)
    if kind is int or kind is float:
        try:
            is_number = not math.isnan(float(found))
        except OverflowError:
            is_number = False
        return Value(NUMBER, found) if is_number else None
    return None


def text(asked: bytes) -> Value:
    return Value(TEXT, asked)


def parse_literal(asked: bytes) -> Value:
    try:
        found = value_of(msgspec.json.decode(asked))
    except _BAD_DOCUMENT:
        found = None
    return text(asked) if found is None else found


def encode(value: Value) -> bytes:
    """Return the value's bytes in an index."""
    rank = value.rank
    if rank == TEXT:
        return _TEXT_TAG + escaped(value.exact) + _END
    if rank == NUMBER:
        return _number(value.exact)
    return bytes([rank])


def is_cut(value: Value) -> bool:
    """Tell whether a text is so long that others may have the same bytes in an index."""
    return value.rank == TEXT and len(escaped(value.exact)) >= TEXT_BYTES_MAX


def escaped(data: bytes) -> bytes:
    """Return `data` cut and escaped as in an index, without the terminator."""
    cut = data[:TEXT_BYTES_MAX]
    if 0 not in cut:
        return cut
    cut = cut.replace(b"\0", b"\0\xff")[:TEXT_BYTES_MAX]
    # The cut may have split the pair 00 ff.
    return cut[:-1] if cut.endswith(b"\0") else cut


def _number(number: int | float) -> bytes:
    near = float(number) + 0.0  # one zero, not two
    bits = _BITS.unpack(_FLOAT.pack(near))[0]
    # Flipping all bits of a negative float, and the sign of another, makes the bytes sort like it.
    head = _BITS.pack(bits ^ (2**64 - 1) if bits & _SIGN else bits | _SIGN)
    rest = int(number) - int(near) if type(number) is int else 0
    size = (abs(rest).bit_length() + 7) // 8
    if rest >= 0:
        tail = bytes([_EXACT + size]) + rest.to_bytes(size, "big")
    else:
        tail = bytes([_EXACT - size]) + (256**size - 1 + rest).to_bytes(size, "big")
    return bytes([NUMBER]) + head + tail
