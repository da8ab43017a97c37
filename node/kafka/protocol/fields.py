"""Encoding and decoding of Kafka's field types. `messages.py` has the messages. No I/O.

A field belongs to some versions of its message. From a certain version on a message is *flexible*:
lengths are varints then, one larger than what they count, and each structure ends with tagged
fields. Nothing here needs one, so they are skipped, and none is sent.

Whatever lengths a request claims, its cost in time and memory is bounded by its size: an array has
at least as many bytes as members, and all arrays and tagged fields of a request together have
`MEMBERS_MAX` members at most.
"""

from __future__ import annotations

import struct
import uuid
from collections.abc import Iterable, Mapping, Sequence
from functools import cache
from itertools import groupby
from operator import itemgetter
from typing import Any, Final, NamedTuple, Protocol, TypeAlias

from cute_logger.storage.filesystem import Buffer

MEMBERS_MAX: Final = 50_000
LATEST: Final = 99
"""A version number higher than any real one, meaning "no upper bound"."""
_SIZE: Final = struct.Struct(">i")
_SHORT: Final = struct.Struct(">h")
_PRESENCE: Final = struct.Struct(">b")
_VARINT_SHIFTS: Final = (0, 7, 14, 21, 28)
"""The position of each byte's seven bits in a varint."""

Values: TypeAlias = dict[str, Any]
"""A structure's fields by name."""


class MalformedRequest(ValueError):
    """The bytes are not a valid request for their API key and version."""


class Reader:
    """A cursor that reads values from a request. All methods raise MalformedRequest."""

    __slots__ = ("_data", "_members_left", "at", "is_flexible", "version")

    def __init__(self, data: bytes) -> None:
        self._data = memoryview(data)
        self._members_left = MEMBERS_MAX
        self.at = 0
        self.version = 0
        self.is_flexible = False

    def set_version(self, version: int, flexible_since: int) -> None:
        """Set the API version in which the remaining bytes are decoded."""
        self.version, self.is_flexible = version, version >= flexible_since

    def numbers(self, form: struct.Struct) -> tuple[int, ...]:
        try:
            values = form.unpack_from(self._data, self.at)
        except struct.error:
            raise self._truncated_error() from None
        self.at += form.size
        return values

    def number(self, form: struct.Struct) -> int:
        return self.numbers(form)[0]

    def read_varint(self) -> int:
        value = 0
        for shift in _VARINT_SHIFTS:
            try:
                byte = self._data[self.at]
            except IndexError:
                raise self._truncated_error() from None
            self.at += 1
            if byte < 0x80:
                return value | byte << shift
            value |= (byte & 0x7F) << shift
        raise MalformedRequest(f"varint exceeds {len(_VARINT_SHIFTS)} bytes")

    def length(self, form: struct.Struct) -> int:
        """Return the length of a string, bytes or an array; negative means null."""
        return self.read_varint() - 1 if self.is_flexible else self.numbers(form)[0]

    def take(self, size: int) -> memoryview:
        """Return the next `size` bytes; none for a negative size."""
        start = self.at
        if size > 0:
            self.at += size
        if self.at > len(self._data):
            raise MalformedRequest(
                f"{size}-byte field at byte {start} exceeds the request size {len(self._data)}"
            )
        return self._data[start : self.at]

    def count_members(self, count: int) -> range:
        """Check a number of array members or tagged fields against the limits; return its range."""
        self._members_left -= count
        if count > len(self._data) - self.at or self._members_left < 0:
            raise MalformedRequest(
                f"invalid array length {count} at byte {self.at} of {len(self._data)}"
            )
        return range(count)

    def skip_tags(self) -> None:
        if self.is_flexible and (count := self.read_varint()):
            for _ in self.count_members(count):
                self.read_varint()
                self.take(self.read_varint())

    def _truncated_error(self) -> MalformedRequest:
        return MalformedRequest(f"request is truncated at byte {len(self._data)}")


class Writer:
    """A buffer for an encoded message, kept as a list of `parts`."""

    __slots__ = ("is_flexible", "parts", "version")

    def __init__(self, version: int, *, is_flexible: bool) -> None:
        self.parts: list[Buffer] = []
        self.version = version
        self.is_flexible = is_flexible

    def length(self, form: struct.Struct, length: int) -> None:
        self.parts.append(_encode_varint(length + 1) if self.is_flexible else form.pack(length))

    def tags(self) -> None:
        if self.is_flexible:
            self.parts.append(b"\0")


def _encode_varint(value: int) -> bytes:
    if value < 0x80:
        return bytes((value,))
    made = bytearray()
    while value >= 0x80:
        made.append(value & 0x7F | 0x80)
        value >>= 7
    made.append(value)
    return bytes(made)


class FieldType(Protocol):
    def read(self, reader: Reader) -> Any: ...

    def write(self, writer: Writer, value: Any) -> None: ...


class _Number:
    def __init__(self, code: str) -> None:
        self.code = code
        """The type's format character in `struct`."""
        self._form = struct.Struct(f">{code}")

    def read(self, reader: Reader) -> int:
        return reader.numbers(self._form)[0]

    def write(self, writer: Writer, value: int) -> None:
        writer.parts.append(self._form.pack(value))


class _Numbers:
    """Two or more adjacent numeric fields of a structure, which are read and written at once."""

    def __init__(self, codes: dict[str, str]) -> None:
        self._names = tuple(codes)
        self._select = itemgetter(*codes)
        self._form = struct.Struct(">" + "".join(codes.values()))

    def read(self, reader: Reader) -> Iterable[tuple[str, int]]:
        return zip(self._names, reader.numbers(self._form))  # noqa: B905  # the keyword is slow

    def write(self, writer: Writer, value: Values) -> None:
        writer.parts.append(self._form.pack(*self._select(value)))


class _Uuid:
    def read(self, reader: Reader) -> uuid.UUID:
        return uuid.UUID(bytes=bytes(reader.take(16)))

    def write(self, writer: Writer, value: uuid.UUID) -> None:
        writer.parts.append(value.bytes)


class _Text:
    def __init__(self, *, may_be_null: bool) -> None:
        self._may_be_null = may_be_null

    def read(self, reader: Reader) -> str | None:
        size = reader.length(_SHORT)
        if size < 0:
            if not self._may_be_null:
                raise MalformedRequest(f"expected a string at byte {reader.at}, got null")
            return None
        try:
            return str(reader.take(size), "utf-8")
        except UnicodeDecodeError:
            raise MalformedRequest(f"invalid UTF-8 before byte {reader.at}") from None

    def write(self, writer: Writer, value: str | None) -> None:
        if value is None:
            writer.length(_SHORT, -1)
            return
        data = value.encode()
        writer.length(_SHORT, len(data))
        writer.parts.append(data)


class _Bytes:
    """Kafka's BYTES type, read as a memoryview and written from buffers, without copying."""

    def read(self, reader: Reader) -> memoryview:
        return reader.take(reader.length(_SIZE))

    def write(self, writer: Writer, value: Sequence[Buffer]) -> None:
        writer.length(_SIZE, sum(map(len, value)))
        writer.parts += value


class Field(NamedTuple):
    name: str
    kind: FieldType
    since: int = 0
    until: int = LATEST
    """The last version that has the field."""
    default: Any = None
    """The value in a request whose version lacks the field, and in a response that omits it."""


class Structure:
    def __init__(self, *fields: Field) -> None:
        self.fields = fields
        self._defaults = {field.name: field.default for field in fields}
        self._steps = cache(self._steps_in)

    def _steps_in(self, version: int) -> list[tuple[str | None, FieldType]]:
        """Return the name and type of each field of a version; `_Numbers` have no name."""
        steps: list[tuple[str | None, FieldType]] = []
        present = [field for field in self.fields if field.since <= version <= field.until]
        for _, group in groupby(present, lambda field: isinstance(field.kind, _Number)):
            kinds = {field.name: field.kind for field in group}
            codes = {name: kind.code for name, kind in kinds.items() if isinstance(kind, _Number)}
            steps += [(None, _Numbers(codes))] if len(codes) > 1 else kinds.items()
        return steps

    def read(self, reader: Reader) -> Values:
        values = self._defaults.copy()
        for name, kind in self._steps(reader.version):
            if name is None:
                values.update(kind.read(reader))
            else:
                values[name] = kind.read(reader)
        reader.skip_tags()
        return values

    def write(self, writer: Writer, value: Values) -> None:
        values = self._defaults | value
        for name, kind in self._steps(writer.version):
            kind.write(writer, values if name is None else values[name])
        writer.tags()


class Nullable(Structure):
    """A structure that may be null, which a byte before it indicates."""

    def read(self, reader: Reader) -> Any:
        return None if reader.number(_PRESENCE) < 0 else super().read(reader)

    def write(self, writer: Writer, value: Values | None) -> None:
        writer.parts.append(_PRESENCE.pack(-1 if value is None else 1))
        if value is not None:
            super().write(writer, value)


class Array:
    def __init__(self, member: FieldType, *, may_be_null: bool = False) -> None:
        self.member = member
        self._may_be_null = may_be_null

    def read(self, reader: Reader) -> list[Any] | None:
        count = reader.length(_SIZE)
        if count < 0:
            if not self._may_be_null:
                raise MalformedRequest(f"expected an array at byte {reader.at}, got null")
            return None
        return [self.member.read(reader) for _ in reader.count_members(count)]

    def write(self, writer: Writer, value: Sequence[Any] | None) -> None:
        writer.length(_SIZE, -1 if value is None else len(value))
        for member in value or ():
            self.member.write(writer, member)


KINDS: Final[Mapping[str, FieldType]] = {
    "bool": _Number("?"),
    "int8": _Number("b"),
    "int16": _Number("h"),
    "int32": _Number("i"),
    "int64": _Number("q"),
    "uuid": _Uuid(),
    "text": _Text(may_be_null=False),
    "text?": _Text(may_be_null=True),
    "bytes": _Bytes(),
}
"""Field types by their names in the table of messages."""
