"""The record that is sent and read, and its validation before sending."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from datetime import datetime
from typing import TYPE_CHECKING, Any, NoReturn, TypeAlias, overload

import msgspec
from msgspec import UNSET, UnsetType

from ..common.headers import HeaderList, HeadersView, merge_headers, to_mapping, to_pairs
from ..common.moments import due_header, due_ms, moment_ms
from ..common.timestamp_units import timestamp_unit_error
from .values.json_values import json_decoder, to_json

Data: TypeAlias = bytes | bytearray | memoryview | str
"""A key or value to send; a str is sent as UTF-8."""
MaybeNone: TypeAlias = Any
"""Used in place of None in the type of a field that is usually set, so that type checkers do not
require a None check. Typeshed uses the same technique.
"""


class _NoHeaders(dict[str, str]):
    """The headers of all records without any: an empty dict that stays empty.

    A dict of its own for each of millions of records would keep the garbage collector busy.
    """

    def _raise_read_only(self, *args: object, **items: object) -> NoReturn:
        raise TypeError("the headers of a fetched record are read-only: copy them with dict()")

    __setitem__ = __ior__ = setdefault = update = _raise_read_only

    def __reduce__(self) -> str:
        return "NO_HEADERS"  # pickled by this name, and copied as itself


NO_HEADERS: Mapping[str, str] = _NoHeaders()

TIMESTAMP_MAX = 2**63 - 1


class _Milliseconds(int):
    """A timestamp that is known to be in ms, although its size suggests another unit."""


def known_ms(timestamp: int) -> int:
    """Return a copied or parsed timestamp in a form whose unit `build_record` does not doubt."""
    return timestamp if timestamp_unit_error(timestamp) is None else _Milliseconds(timestamp)


class _RecordFields(msgspec.Struct, frozen=True, gc=False):
    """The fields of a `Record`.

    A msgspec struct, because millions are read: it is made in a tenth of the time that a frozen
    dataclass takes, and the garbage collector does not track it.
    """

    value: bytes | MaybeNone
    """The payload; None is a tombstone, which marks the key's earlier records as deleted."""
    key: bytes | MaybeNone = None
    headers: Mapping[str, str] = {}
    """Header values by name. Repeated names, bytes and None are complete only in `header_list`."""
    timestamp: int | MaybeNone = None
    """Time in ms since the epoch; if it is sent as None, the leader's clock is used."""
    offset: int | MaybeNone = None
    """Number of the record in its stream; None unless the record was read."""
    header_list: HeaderList | None = None
    stream: str | MaybeNone = None
    """Name of the record's stream or partition, if it was read from a topic or a pattern."""
    index: int | MaybeNone = None
    """Raft index of the entry that appended it, if it was read from the global order. An entry may
    have many records.
    """
    append_time: int | MaybeNone = None
    """Time of the append by the leader's clock, in ms since the epoch, if the record was read with
    `append_time=True`. A writer cannot set it.
    """


class Record(_RecordFields, frozen=True, gc=False):
    """One record. `offset` is None unless the record was read from a stream.

    In a record to be sent, `value` and `key` may also be a str, and `timestamp` a datetime with a
    time zone, or a string. A field marked `MaybeNone` can be None, but type checkers do not demand
    a test for it.
    """

    if TYPE_CHECKING:

        def __init__(
            self,
            value: Data | None,
            key: Data | None = None,
            headers: Mapping[str, str] | None = {},
            timestamp: int | str | datetime | None = None,
            offset: int | None = None,
            header_list: HeaderList | None = None,
            stream: str | None = None,
            index: int | None = None,
            append_time: int | None = None,
        ) -> None: ...

    @property  # type: ignore[misc]  # mypy wants a field in the place of a field
    def header_list(self) -> HeaderList:
        """All headers in their order, as pairs of name and value.

        Kafka's clients may repeat a name, and may send None or bytes that are not UTF-8 as a value.
        """
        pairs = super().header_list
        return to_pairs(self.headers) if pairs is None else pairs

    @staticmethod
    def with_json(
        value: object,
        key: Data | None = None,
        headers: Mapping[str, str] | None = None,
        timestamp: int | str | datetime | None = None,
    ) -> Record:
        """Return a record whose value is `value` as JSON, for a batch or a transaction.

        Raises TypeError or ValueError for a value that JSON cannot represent.
        """
        return build_record(json=value, key=key, headers=headers, timestamp=timestamp)

    @overload
    def json[T](self, kind: type[T]) -> T: ...
    @overload
    def json(self, kind: object = ...) -> Any: ...
    def json(self, kind: Any = Any) -> Any:
        """Parse the value as JSON, and validate it as the type `kind` if that is given.

        `kind` is a dataclass, a msgspec struct, a pydantic model, or an annotation such as
        `list[Order]`. Raises ValueError for a tombstone, for invalid JSON, and for JSON that does
        not match `kind`; its `__cause__` is the error of msgspec or pydantic.
        """
        if self.value is None:
            raise ValueError(
                f"{self._description()}: expected JSON, got a tombstone (its value is None)"
            )
        decode = json_decoder(kind)
        try:
            return decode(self.value)
        except (ValueError, msgspec.DecodeError, RecursionError) as error:
            name = kind.__name__ if isinstance(kind, type) else kind
            expected = "JSON" if kind is Any else f"JSON for {name}"
            raise ValueError(f"{self._description()}: invalid {expected}: {error}") from error

    def _description(self) -> str:
        offset = "" if self.offset is None else f" at offset {self.offset}"
        return f"record{offset}" + ("" if self.stream is None else f" of stream {self.stream}")

    def __repr__(self) -> str:
        names = ["value", "key", "headers", "timestamp", "offset"]
        if list(self.header_list) != list(self.headers.items()):
            names.append("header_list")
        if self.stream is not None:
            names += "stream", "index"
        if self.append_time is not None:
            names.append("append_time")
        return f"Record({', '.join(f'{name}={getattr(self, name)!r}' for name in names)})"


def build_record(
    value: Record | Data | UnsetType | None = UNSET,
    *,
    json: object = UNSET,
    key: Data | None = None,
    headers: Mapping[str, str] | None = None,
    timestamp: int | str | datetime | None = None,
) -> Record:
    """Return the arguments as a checked `Record`; a str becomes its UTF-8 bytes.

    Raises TypeError for a wrong type; ValueError for a `Record` together with `key`, `headers` or
    `timestamp`, and for a timestamp that is out of range or seems to be in another unit than ms. A
    record that was read keeps any timestamp.
    """
    is_copy = False
    if value is UNSET or json is not UNSET:
        check_one_source("a value", value, json)
        value = to_json(json)
    if isinstance(value, Record):
        if key is not None or headers is not None or timestamp is not None:
            raise ValueError("with a Record, set key, headers and timestamp in the Record itself")
        record, is_copy = value, value.offset is not None
        value, key = record.value, record.key
        headers, timestamp = record.headers, record.timestamp
        header_list = super(Record, record).header_list
        if header_list is not None:
            headers = merge_headers(headers, header_list)
    return Record(
        value=_to_bytes("value", value),
        key=_to_bytes("key", key),
        headers=_checked_headers(headers, is_copy=is_copy) if headers else NO_HEADERS,
        timestamp=None if timestamp is None else _checked_timestamp(timestamp, is_copy=is_copy),
    )


def build_records(
    value: Record | Data | Sequence[Record | Data] | UnsetType | None,
    *,
    json: object = UNSET,
    key: Data | None = None,
    headers: Mapping[str, str] | None = None,
    timestamp: int | str | datetime | None = None,
) -> list[Record]:
    """Return the validated records of one batch, given a single value or a list whose items carry
    their own keys and headers.

    Raises TypeError and ValueError as `build_record` does, and ValueError for an empty list.
    """
    is_bare = key is None and headers is None and timestamp is None
    if is_bare and type(value) is bytes and json is UNSET:
        return [Record(value, None, NO_HEADERS)]
    if isinstance(value, Iterator):
        raise TypeError(f"value: expected bytes or str, got {type(value).__name__}; pass a list")
    if isinstance(value, Data) or not isinstance(value, Sequence):
        return [build_record(value, json=json, key=key, headers=headers, timestamp=timestamp)]
    check_one_source("a value", value, json)
    if not value:
        raise ValueError("a batch needs at least one record")
    if key is not None or headers is not None or timestamp is not None:
        raise ValueError("with a list, set key, headers and timestamp in each Record")
    if any(item is None for item in value):
        raise TypeError("the list contains None; for a tombstone use Record(None, key=…)")
    return [build_record(item) for item in value]  # type: ignore[arg-type]  # mypy expects bytes here


def check_one_source(name: str, value: object, json: object) -> None:
    """Raise TypeError unless exactly one of `value` and `json` is given."""
    if (value is UNSET) == (json is UNSET):
        raise TypeError(f"expected {name} or json=, got {'neither' if json is UNSET else 'both'}")


def _to_bytes(name: str, value: object) -> bytes | None:
    if value is None or type(value) is bytes:
        return value
    if isinstance(value, str):
        return utf8(name, value)
    if isinstance(value, bytes | bytearray | memoryview):
        return bytes(value)
    hint = "; for JSON use json= or Record.with_json" if name == "value" else ""
    raise TypeError(f"{name}: expected bytes or str, got {type(value).__name__}{hint}")


def utf8(name: str, text: str) -> bytes:
    """Return `text` as UTF-8. Raises ValueError for a lone surrogate, as in odd file names."""
    try:
        return text.encode()
    except UnicodeEncodeError as error:
        surrogate = text[error.start : error.start + 1]
        raise ValueError(
            f"{name}: {surrogate!r} cannot be encoded as UTF-8; pass bytes instead"
        ) from None


def _checked_headers(headers: object, *, is_copy: bool) -> Mapping[str, str]:
    """Validate and return the headers of a record to send.

    If `is_copy` (the record was read from a stream), its `cute-not-before` header is not validated.
    """
    if isinstance(headers, HeadersView):
        if not is_copy:
            _due_ms(headers)
        return to_mapping(to_pairs(headers))
    if not isinstance(headers, Mapping):
        raise TypeError(f"headers: expected a mapping, got {type(headers).__name__}")
    for name, text in headers.items():
        if not isinstance(name, str) or not isinstance(text, str):
            raise TypeError(f"headers: expected str names and values, got {name!r}: {text!r}")
        if not (name.isascii() and text.isascii()):
            try:
                (name + text).encode()
            except UnicodeEncodeError:
                detail = f"{name!r:.100}: {text!r:.100} contains a lone surrogate"
                raise ValueError(f"headers: {detail}, which UTF-8 cannot encode") from None
    # Convert subclasses to plain str: the packer refuses them.
    checked = {str.__str__(name): str.__str__(text) for name, text in headers.items()}
    if not is_copy and (name := due_header(checked)) is not None:
        checked[name] = str(_due_ms(checked))  # one form, so that a retry has the same digest
    return checked


def _due_ms(headers: Mapping[str, str]) -> int:
    """Return the time at which a job is due. Raises ValueError if workers could not parse it."""
    name = due_header(headers)
    try:
        return 0 if name is None else due_ms(headers[name])
    except ValueError as error:
        raise ValueError(f"headers: {name}: {error}") from error


def _checked_timestamp(timestamp: object, *, is_copy: bool) -> int:
    ms = moment_ms("timestamp", timestamp)
    if not 0 <= ms <= TIMESTAMP_MAX:
        raise ValueError(f"timestamp: {timestamp} is not between 0 and 2**63 - 1 ms")
    if (error := timestamp_unit_error(ms)) is None:
        return ms
    is_number = isinstance(timestamp, int) or str(timestamp).strip().isdigit()
    if is_number and not (is_copy or isinstance(timestamp, _Milliseconds)):
        raise ValueError(f"timestamp: {error}")
    return _Milliseconds(ms)  # the record may be checked again
