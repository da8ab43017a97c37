"""OTLP's request for logs in its two encodings, decoded one log record at a time.

Both readers yield messages with the attribute names of the official definitions. Decoding a whole
request at once would take fifty times its size if the records are empty.
"""

from __future__ import annotations

import re
from array import array
from codecs import BOM_UTF8
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from functools import cache
from typing import Annotated, Any, Final, TypeAlias

import msgspec
from msgspec import Meta, Raw

from ...log_lines.unicode import valid_unicode
from ...requests.problems import Problem, invalid
from ..validation import json_error
from .batches import LINES_MAX, limit_problem
from .json_scanner import JsonScanner, MalformedJson
from .otlp_numbers import Nanos, is_repairable, repair_numbers
from .spool import Bytes

Scope: TypeAlias = tuple[Any, int, Iterable[Any]]
"""An `InstrumentationScope`, the number of its `LogRecord`s, and those; None if too large."""
Resource: TypeAlias = tuple[Any, Iterable[Scope]]
"""A `Resource`, and its scopes."""

_Spans: TypeAlias = "array[int]"
"""Start and end of each of several messages in a body."""
_RECORD_BYTES: Final = 32
"""Bytes of a large body for each log record that it may have; a real one is larger."""


class _Counter:
    """The count of a request's messages, each of which costs time even if it is empty."""

    def __init__(self, body: Bytes) -> None:
        self.limit = max(LINES_MAX, len(body) // _RECORD_BYTES)
        self.left = self.limit

    def add(self, count: int = 1) -> None:
        self.left -= count
        if self.left < 0:
            raise limit_problem("log records, scopes and resources", self.limit)


def _pairs(spans: _Spans) -> Iterator[tuple[int, int]]:
    return zip(spans[::2], spans[1::2], strict=True)


# ---- protobuf

_VARINT, _DELIMITED = 0, 2
_SECOND_FIELD: Final = 2 << 3 | _DELIMITED
_FIXED_BYTES: Final = {1: 8, 5: 4}


@cache
def _message_classes() -> tuple[Any, ...]:
    """Return the classes of the official `Resource`, `InstrumentationScope` and `LogRecord`.

    They are loaded as proto2, which has the same encoding but returns invalid UTF-8 as bytes.
    Collectors pass on such text from files, and it must not fail the other lines of the request.
    """
    from google.protobuf import descriptor_pb2, descriptor_pool, message_factory
    from opentelemetry.proto.common.v1 import common_pb2
    from opentelemetry.proto.logs.v1 import logs_pb2
    from opentelemetry.proto.resource.v1 import resource_pb2

    pool = descriptor_pool.DescriptorPool()
    for module in (common_pb2, resource_pb2, logs_pb2):
        file = descriptor_pb2.FileDescriptorProto.FromString(module.DESCRIPTOR.serialized_pb)
        file.syntax = "proto2"
        for message in file.message_type:
            if message.name == "LogRecord" and all(each.number != 12 for each in message.field):
                # An application's SDK pins the package, perhaps to a version without this field.
                message.field.add(
                    name="event_name", number=12, label="LABEL_OPTIONAL", type="TYPE_STRING"
                )
            for field in message.field:
                if field.name == "severity_number":  # an enum of proto2 drops unknown numbers
                    field.type = field.TYPE_INT32
                    field.ClearField("type_name")
        pool.Add(file)
    return tuple(
        message_factory.GetMessageClass(pool.FindMessageTypeByName(each.DESCRIPTOR.full_name))
        for each in (resource_pb2.Resource, common_pb2.InstrumentationScope, logs_pb2.LogRecord)
    )


def from_protobuf(raw: Bytes, bytes_max: int) -> Iterator[Resource]:
    """Yield the resources of a request; no message above `bytes_max` is decoded. Raises Problem."""
    from google.protobuf.message import DecodeError

    resource_type, scope_type, record_type = _message_classes()
    counter = _Counter(raw)

    def parse_spans(kind: Any, data: Bytes, spans: Iterable[tuple[int, int]]) -> Iterator[Any]:
        parse = kind.FromString
        try:
            for start, end in spans:
                yield parse(data[start:end]) if end - start <= bytes_max else None
        except (DecodeError, UnicodeError) as error:  # the latter without protobuf's C extension
            detail = f"is not valid OTLP: a {kind.__name__} is malformed or nested too deeply"
            raise invalid("body", detail) from error

    def parse_head(kind: Any, parts: _Spans) -> Any:
        if (size := sum(parts[1::2]) - sum(parts[::2])) > bytes_max:
            raise invalid("body", f"a {kind.__name__} exceeds {bytes_max} bytes")
        data = b"".join([raw[start:end] for start, end in _pairs(parts) if end > start])
        return next(parse_spans(kind, data, [(0, size)]))

    def scopes(items: _Spans) -> Iterator[Scope]:
        for start, end in _pairs(items):
            scope, records = _first_two_fields(raw, start, end, counter)
            count = len(records) // 2
            yield (
                parse_head(scope_type, scope),
                count,
                parse_spans(record_type, raw, _pairs(records)),
            )

    for start, end in _pairs(_first_two_fields(raw, 0, len(raw), counter)[0]):
        resource, items = _first_two_fields(raw, start, end, counter)
        yield parse_head(resource_type, resource), scopes(items)


def _first_two_fields(data: Bytes, at: int, end: int, counter: _Counter) -> tuple[_Spans, _Spans]:
    """Return the messages in the fields 1 and 2 of the message in [at, end). Raises Problem."""
    found = array("I"), array("I")
    for count in range(counter.left + 1):
        if at >= end:
            counter.add(count)
            break
        tag, size, high = data[at : at + 3] if at + 2 < end else (0, 0, 0)
        if tag == _SECOND_FIELD and high < 0x80:
            # Fast path for a log record whose size takes one or two bytes.
            start = at + 2
            if size > 0x7F:
                size, start = size & 0x7F | high << 7, start + 1
            at = start + size
            found[1].extend((start, at))
            continue
        tag, at = _read_varint(data, at)
        number, wire_type = tag >> 3, tag & 7
        if not number or not (wire_type in (_DELIMITED, _VARINT) or wire_type in _FIXED_BYTES):
            raise invalid("body", f"is not valid protobuf: invalid tag {tag}")
        if wire_type == _DELIMITED:
            size, start = _read_varint(data, at)
            at = start + size
            if number <= 2 and at <= end:
                found[number - 1].extend((start, at))
        else:
            at = _read_varint(data, at)[1] if wire_type == _VARINT else at + _FIXED_BYTES[wire_type]
    else:
        counter.add(counter.left + 1)
    if at > end:
        raise invalid("body", "is not valid protobuf: a field is truncated")
    return found


def _read_varint(data: Bytes, at: int) -> tuple[int, int]:
    """Return the number at `at`, and the position after it."""
    number = shift = 0
    for byte in data[at : at + 10]:
        at += 1
        if byte < 0x80:
            return number | byte << shift, at
        number |= (byte & 0x7F) << shift
        shift += 7
    raise invalid("body", "is not valid protobuf: a number is truncated or too long")


def protobuf_field(number: int, value: int | bytes) -> bytes:
    """Encode one field of a response. `google.rpc.Status` is not in the official package."""
    is_number = isinstance(value, int)
    rest, data = (value, b"") if isinstance(value, int) else (len(value), value)
    head = bytearray([number << 3 | (_VARINT if is_number else _DELIMITED)])
    while rest > 0x7F:
        head.append(rest & 0x7F | 0x80)
        rest >>= 7
    return bytes([*head, rest]) + data


# ---- JSON


class _Message(msgspec.Struct, rename="camel", gc=False, frozen=True):
    """A message in JSON. Unknown fields are ignored, and null is a field's default."""


class AnyValue(_Message, frozen=True):
    string_value: str | None = None
    bool_value: bool | None = None
    int_value: int | None = None
    double_value: float | None = None
    array_value: _Array | None = None
    kvlist_value: _Map | None = None
    bytes_value: str | None = None

    def WhichOneof(self, _: str) -> str | None:  # noqa: N802  # as in protobuf's classes
        for name in self.__struct_fields__:
            if getattr(self, name) is not None:
                return name
        return None


class _KeyValue(_Message, frozen=True):
    key: str | None = None
    value: AnyValue | None = None


class _Array(_Message, frozen=True):
    values: Sequence[AnyValue] | None = None


class _Map(_Message, frozen=True):
    values: Sequence[_KeyValue] | None = None


class _Head(_Message, frozen=True):
    """A resource or a scope."""

    name: str | None = None
    version: str | None = None
    attributes: Sequence[_KeyValue] | None = None


_Hex: TypeAlias = Annotated[str, Meta(pattern=r"\A[0-9a-fA-F]*\Z")]


class _LogRecord(_Message, frozen=True):
    time_unix_nano: Nanos | None = None
    observed_time_unix_nano: Nanos | None = None
    severity_number: int | None = None
    severity_text: str | None = None
    body: AnyValue | None = None
    attributes: Sequence[_KeyValue] | None = None
    trace_id: _Hex | None = None
    span_id: _Hex | None = None
    event_name: str | None = None


class _ScopeLogs(_Message, frozen=True):
    scope: _Head | None = None
    log_records: Sequence[Raw] | None = None


class _ResourceLogs(_Message, frozen=True):
    resource: _Head | None = None
    scope_logs: Sequence[_ScopeLogs] | None = None


class _Request(_Message, frozen=True):
    resource_logs: Sequence[_ResourceLogs] | None = None


# Not strict: 64-bit integers, NaN and the infinities are strings.
_REQUEST: Final = msgspec.json.Decoder(_Request, strict=False)
_RECORD: Final = msgspec.json.Decoder(_LogRecord, strict=False)
_HEAD: Final = msgspec.json.Decoder(_Head | None, strict=False)
_VALUE_BYTES: Final = 12
"""Bytes of the body size limit for each JSON value that a body may have."""
_COMMAS: Final = 1000
_SOME_VALUES: Final = re.compile(
    rb'(?>(?>[^",]++|"(?>[^"\\]++|\\.)*+")*+,){%d}+' % _COMMAS, re.DOTALL
)
"""JSON up to the thousandth comma outside of strings."""


def from_json(raw: Bytes, body_bytes_max: int, bytes_max: int) -> Iterator[Resource]:
    """Yield the resources of a request. Raises Problem.

    No message is decoded that exceeds both limits once its Unicode is repaired: with its escapes
    and wrappers, a log record may be several times the size that it is stored in.
    """
    bytes_max = max(bytes_max, body_bytes_max)
    request = _decode_whole(raw, body_bytes_max, bytes_max) if isinstance(raw, bytes) else None
    if request is None:
        yield from _LargeJson(raw, bytes_max).resources()
        return
    resources = request.resource_logs or ()
    scopes = [scope for each in resources for scope in each.scope_logs or ()]
    _Counter(raw).add(len(resources) + sum(1 + len(each.log_records or ()) for each in scopes))
    for each in resources:
        yield each.resource or _Head(), map(_json_scope, each.scope_logs or ())


def _decode_whole(raw: bytes, body_bytes_max: int, bytes_max: int) -> Any:
    """Return a request; None if it is too large to be repaired and decoded in one piece."""
    _check_value_count(raw, body_bytes_max)
    if len(text := valid_unicode(raw)) > bytes_max:
        return None
    try:
        return _decode_message(_REQUEST, text or b"{}")
    except Problem:
        if is_repairable(raw):
            raise
        return None


class _LargeJson:
    """A reader of a request in a file. It is slower than msgspec, which needs all in memory."""

    def __init__(self, body: Bytes, bytes_max: int) -> None:
        self._body, self._bytes_max = body, bytes_max
        self._scanner, self._counter = JsonScanner(body), _Counter(body)

    def resources(self) -> Iterator[Resource]:
        try:
            self._scanner.at = len(BOM_UTF8) if self._body[:3] == BOM_UTF8 else 0
            for _ in self._items(b'"resourceLogs"', b"", array("I")):
                # A head may follow the records that it belongs to, so all are located first.
                resource, scopes, records = array("I", (0, 0)), array("I"), array("I")
                for _ in self._items(b'"scopeLogs"', b'"resource"', resource):
                    scope = array("I", (0, 0))
                    for _ in self._items(b'"logRecords"', b'"scope"', scope):
                        records.extend(self._scanner.value())
                    scopes.extend((*scope, len(records)))
                yield self._decode_head(*resource), self._scopes(scopes, records)
            self._scanner.end()
        except MalformedJson as error:
            raise invalid("body", f"is not valid OTLP in JSON: {error}") from error

    def _items(self, name: bytes, head_name: bytes, head: _Spans) -> Iterator[None]:
        """Stop before each element of an object's array `name`; set `head` to that member."""
        scanner = self._scanner
        for found in scanner.members():
            self._counter.add()
            if found == name and scanner.peek() != b"n":
                for _ in scanner.elements():
                    self._counter.add()
                    yield
            elif found == head_name:
                head[0], head[1] = scanner.value()
            else:
                scanner.value()

    def _scopes(self, scopes: array[int], records: _Spans) -> Iterator[Scope]:
        """Yield scopes; each is given as its head's start and end, and its end in `records`."""
        first = 0
        for start, end, last in zip(scopes[::3], scopes[1::3], scopes[2::3], strict=True):
            lines = (self._decode_record(*each) for each in _pairs(records[first:last]))
            yield self._decode_head(start, end), (last - first) // 2, lines
            first = last

    def _decode_head(self, start: int, end: int) -> Any:
        if (text := self._message(start, end)) is None:
            raise invalid("body", f"a resource or scope of {end - start} bytes is too large")
        return (text and _decode_message(_HEAD, text)) or _Head()

    def _decode_record(self, start: int, end: int) -> Any:
        text = self._message(start, end)
        return None if text is None else _decode_message(_RECORD, text)

    def _message(self, start: int, end: int) -> bytes | None:
        """Return a part of the body as valid Unicode; None if it is too large to decode."""
        if end - start > self._bytes_max:
            return None
        text = valid_unicode(self._body[start:end])
        values_max = max(self._bytes_max // _VALUE_BYTES, LINES_MAX)
        return None if len(text) > self._bytes_max or text.count(b",") > values_max else text


def _check_value_count(text: bytes, body_bytes_max: int) -> None:
    """Refuse JSON with so many tiny values that decoding takes many times the body size limit."""
    limit = max(body_bytes_max // _VALUE_BYTES, LINES_MAX)
    if text.count(b",") > limit:
        end = 0
        for _ in range(limit // _COMMAS + 1):
            if (found := _SOME_VALUES.match(text, end)) is None:
                return
            end = found.end()
        raise limit_problem("JSON values", limit)


def _json_scope(logs: _ScopeLogs) -> Scope:
    records = logs.log_records or ()
    return logs.scope or _Head(), len(records), (_decode_message(_RECORD, each) for each in records)


def _decode_message(decoder: msgspec.json.Decoder[Any], raw: bytes | Raw) -> Any:
    try:
        try:
            return decoder.decode(raw)
        except msgspec.DecodeError as error:
            text = bytes(raw)
            is_misfit = isinstance(error, msgspec.ValidationError)
            if (is_misfit or b"NaN" in text or b"Infinity" in text) and is_repairable(text):
                with suppress(ValueError):  # the decoder reports it below
                    text = repair_numbers(text)
            return decoder.decode(text)
    except msgspec.ValidationError as error:
        place = " in a log record" if decoder is _RECORD else ""
        raise invalid("body", f"is not valid OTLP{place}: {error}") from error
    except (msgspec.DecodeError, UnicodeError, RecursionError) as error:
        raise invalid("body", f"is not valid JSON: {json_error(error, bytes(raw))}") from error
