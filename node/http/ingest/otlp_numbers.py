"""Repair of OTLP in JSON whose numbers do not fit their fields.

JavaScript's exporter writes 1e21 as an `intValue`, and Python's `json` writes a bare NaN. A sender
drops a refused request as a whole, so such a number is moved to a field that can hold it.
"""

from __future__ import annotations

import json
from typing import Annotated, Any, Final, TypeAlias

import msgspec
from msgspec import Meta, Raw

Nanos: TypeAlias = Annotated[int, Meta(ge=0)] | Annotated[float, Meta(ge=0)]
_VALUE_TYPES: Final = {"intValue": int, "doubleValue": float, "boolValue": bool}
_RECORD_TYPES: Final[dict[str, Any]] = {
    "timeUnixNano": Nanos,
    "observedTimeUnixNano": Nanos,
    "severityNumber": int,
}
_IDS: Final = ("traceId", "spanId")
_TEXTS: Final = frozenset(
    {"stringValue", "bytesValue", "key", "name", "version", "severityText", "eventName"}
)
_INVALID_TIME: Final = 2**64 - 1
_CONTAINERS_MAX: Final = 100_000
"""Objects and arrays in a message that is repaired. Each takes about 200 bytes of memory."""
_encode: Final = msgspec.json.Encoder().encode


def is_repairable(raw: bytes) -> bool:
    """Return whether a message is small enough for `repair_numbers`."""
    return raw.count(b"{") + raw.count(b"[") <= _CONTAINERS_MAX


def repair_numbers(raw: bytes) -> bytes:
    """Return a message whose numbers all fit. Raises ValueError or RecursionError."""
    # `Raw` keeps a number's digits. The hook also lets other threads take the GIL.
    return _encode(
        json.loads(raw, object_hook=_repair, parse_int=Raw, parse_float=Raw, parse_constant=str)
    )


def _repair(message: dict[str, Any]) -> dict[str, Any]:
    for name, value in [*message.items()]:
        if not _is_flat(value):
            continue  # as text, it would double its escapes at each level of nesting
        is_number = type(value) is Raw
        if name in _TEXTS and is_number:
            message[name] = _text(value)
        elif name in _VALUE_TYPES and not _fits(value, _VALUE_TYPES[name]):
            del message[name]
            message |= _any_value(value)
        elif name in _RECORD_TYPES and not _fits(value, _RECORD_TYPES[name]):
            _move_to_attributes(message, name)
            if name == "timeUnixNano":
                message[name] = _INVALID_TIME  # the record counts as redated
        elif name in _IDS and is_number:
            _move_to_attributes(message, name)
    return message


def _is_flat(value: object) -> bool:
    """Return whether a value is a scalar, or has only numbers and flags, as a `Long` has."""
    parts = value.values() if type(value) is dict else value if type(value) is list else ()
    return all(type(each) in (Raw, bool) for each in parts)


def _move_to_attributes(record: dict[str, Any], name: str) -> None:
    value = record.pop(name)
    moved = {"stringValue": value} if type(value) is str else _any_value(value)
    if type(attributes := record.get("attributes") or []) is list:
        record["attributes"] = [*attributes, {"key": name, "value": moved}]


def _any_value(value: object) -> dict[str, object]:
    for name in ("intValue", "doubleValue"):
        if _fits(value, _VALUE_TYPES[name]):
            return {name: value}
    return {"stringValue": _text(value)}


def _fits(value: object, kind: Any) -> bool:
    try:
        msgspec.json.decode(_encode(value), type=kind, strict=False)
    except msgspec.ValidationError:
        return value is None
    return True


def _text(value: object) -> str:
    return value if type(value) is str else _encode(value).decode()
