"""Record values as JSON: encoding for `json=`, and decoding for `Record.json`.

msgspec does the work. Pydantic's types are passed to pydantic, so that their validators, aliases
and serializers apply; it is imported only when such a type turns up.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator, Mapping, Sequence
from datetime import date, datetime
from functools import lru_cache, partial
from typing import Any, get_args
from uuid import UUID

import msgspec

from ..host.lazy import import_lock

_importing = import_lock()


def to_json(value: object) -> bytes:
    """Return `value` as compact JSON in UTF-8.

    Raises TypeError for a type that JSON cannot represent, and ValueError for a value that it
    cannot represent, such as NaN.
    """
    try:
        data = _encoder.encode(value)
        if b"null" in data:  # msgspec also writes null for NaN and the infinities
            _check_finite(msgspec.to_builtins(value, enc_hook=_to_encodable))
    except TypeError as error:
        raise TypeError(f"json: {error}") from error
    except RecursionError:
        raise ValueError("json: the value contains itself, or is nested too deeply") from None
    except ValueError as error:
        raise ValueError(f"json: {error}") from error
    return data


def _to_encodable(value: Any) -> object:
    """Convert a value that msgspec cannot encode into one that it can (msgspec's `enc_hook`)."""
    # msgspec encodes these itself, except as the keys of a dict.
    if value is None or isinstance(value, bool):
        return json.dumps(value)
    if isinstance(value, tuple):
        raise TypeError(f"cannot encode a dict key of type {type(value).__name__}")
    if is_pydantic(type(value)):
        from pydantic_core import to_jsonable_python  # the value's class has imported it

        fallback = partial(msgspec.to_builtins, str_keys=True, enc_hook=_to_encodable)
        return to_jsonable_python(value, by_alias=True, fallback=fallback)
    for base, convert in _CONVERSIONS:
        if isinstance(value, base):
            return convert(value)
    raise TypeError(f"cannot encode a value of type {type(value).__name__}")


# msgspec refuses most subclasses, such as Django's SafeString or numpy's float64.
_CONVERSIONS: Sequence[tuple[type, Callable[[Any], object]]] = (
    (str, str.__str__),
    (int, int),
    (float, float),
    (datetime, lambda value: datetime.combine(datetime.date(value), datetime.timetz(value))),
    (date, date.isoformat),
    (UUID, str),
    (msgspec.Raw, msgspec.json.decode),
    (bytes, bytes),
    (Mapping, dict),
    (Sequence, list),
)
_encoder = msgspec.json.Encoder(enc_hook=_to_encodable)
_strict_encoder = json.JSONEncoder(allow_nan=False, check_circular=False)


def _check_finite(value: object) -> None:
    try:
        _strict_encoder.encode(value)
    except ValueError:
        raise ValueError("cannot encode NaN or an infinite float; use None or a string") from None


def is_pydantic(kind: object) -> bool:
    """Return True for a pydantic model or dataclass, and for field types such as `HttpUrl`."""
    return isinstance(kind, type) and (
        hasattr(kind, "__pydantic_validator__") or hasattr(kind, "__get_pydantic_core_schema__")
    )


@lru_cache(maxsize=256)
def json_decoder(kind: Any) -> Callable[[bytes | str], Any]:
    """Return a function that parses JSON, and validates it as the type `kind`.

    The function raises ValueError or msgspec.DecodeError.
    """
    if any(map(is_pydantic, _types_in(kind, set()))) and not _contains_struct(kind):
        return _pydantic_decoder(kind)
    try:
        return msgspec.json.Decoder(kind, dec_hook=_convert_json).decode
    except TypeError:
        # A `type` statement may hide a union of models, which msgspec cannot decode.
        if not any(map(is_pydantic, _types_in(kind, set(), follows_aliases=True))):
            raise
        if _contains_struct(kind):
            raise
    return _pydantic_decoder(kind)


@lru_cache(maxsize=256)
def _pydantic_decoder(kind: Any) -> Callable[[bytes | str], Any]:
    with _importing:  # pydantic imports more while it builds a validator
        from pydantic import TypeAdapter

        from .written_names import accepting_written_names

        adapter = TypeAdapter(kind)
        validate = partial(_with_structs, kind) if _contains_struct(kind) else adapter.validate_json
        return accepting_written_names(adapter.core_schema, validate, to_json)


def _convert_json(kind: Any, value: Any) -> object:
    """Return parsed JSON as an instance of a type that msgspec does not know."""
    if not is_pydantic(kind):
        if isinstance(value, kind):
            return value
        raise TypeError(f"cannot decode a value of type {kind.__name__}")
    return _pydantic_decoder(kind)(_encoder.encode(value))


def _with_structs(kind: Any, data: bytes | str) -> object:
    """Validate a model that contains msgspec structs, which pydantic accepts only as instances."""
    value = msgspec.json.decode(data)
    for name, field in kind.model_fields.items():
        key = field.alias or name
        if isinstance(value, dict) and key in value and _contains_struct(field.annotation):
            value[key] = json_decoder(field.annotation)(_encoder.encode(value[key]))
    return kind.model_validate(value)


@lru_cache(maxsize=256)
def _contains_struct(kind: Any) -> bool:
    return any(hasattr(each, "__struct_fields__") for each in _types_in(kind, set()))


def _types_in(kind: Any, seen: set[int], *, follows_aliases: bool = False) -> Iterator[object]:
    """Yield `kind`, its type arguments, and the types of a pydantic model's fields, recursively."""
    if id(kind) not in seen:
        seen.add(id(kind))
        yield kind
        fields = getattr(kind, "model_fields", {}) if is_pydantic(kind) else {}
        for each in (*get_args(kind), *(field.annotation for field in fields.values())):
            yield from _types_in(each, seen, follows_aliases=follows_aliases)
        if follows_aliases and hasattr(kind, "__value__"):
            yield from _types_in(kind.__value__, seen, follows_aliases=True)
