"""Decoders that check a response with msgspec and return it as one of the client's dataclasses.

A decoder takes a parsed JSON or msgpack body and raises MalformedResponse if a field is missing or
of the wrong type. It ignores unknown fields, which a newer node may send. A field with a default
may be missing, unless it has a decoder of its own.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Mapping
from functools import partial
from typing import Any, get_type_hints

import msgspec

from ..host.lazy import LazyAttribute
from ..protocol.wire import MalformedResponse


class Decoder[T]:
    """The decoder of the dataclass `kind`."""

    def __init__(
        self,
        kind: type[T],
        *,
        renamed: Mapping[str, str] = {},
        parts: Mapping[str, Callable[[Any], object]] = {},
    ) -> None:
        """Each option is keyed by fields of `kind`: `renamed` gives a field's name in the response,
        and `parts` a decoder in place of the type check.
        """
        self._kind = kind
        self._renamed = renamed
        self._parts = parts

    def __call__(self, shape: Any) -> T:
        answer = convert_response(self._struct_type, shape)
        for name, decode in self._parts.items():
            setattr(answer, name, decode(getattr(answer, name)))
        return self._kind(*msgspec.structs.astuple(answer))

    @LazyAttribute  # made at first use, so that importing the client does not pay for it
    def _struct_type(self) -> type[msgspec.Struct]:
        """A msgspec struct with the fields of the dataclass `kind`, needed because msgspec cannot
        rename the fields of a dataclass.
        """
        types = get_type_hints(self._kind)
        fields = [
            (each.name, Any, msgspec.NODEFAULT)
            if each.name in self._parts
            else (each.name, types[each.name], _default_of(each))
            for each in dataclasses.fields(self._kind)  # type: ignore[arg-type]  # it is one
        ]
        return msgspec.defstruct(self._kind.__name__, fields, kw_only=True, rename=self._renamed)


def _default_of(field: dataclasses.Field[Any]) -> object:
    if field.default_factory is not dataclasses.MISSING:
        return msgspec.field(default_factory=field.default_factory)
    return msgspec.NODEFAULT if field.default is dataclasses.MISSING else field.default


def convert_response[T](kind: type[T], shape: Any) -> T:
    """Convert the parsed response `shape` to the type `kind`. Raises MalformedResponse."""
    try:
        return msgspec.convert(shape, kind)
    except (msgspec.ValidationError, UnicodeError) as error:  # JSON allows lone surrogates
        raise MalformedResponse(f"malformed response: {error}") from error


def type_decoder[T](kind: type[T]) -> Callable[[Any], T]:
    """Return the decoder of a type that msgspec knows."""
    return partial(convert_response, kind)


def list_decoder[T](decode: Callable[[Any], T]) -> Callable[[Any], list[T]]:
    """Return a decoder for a list, which applies `decode` to each item."""

    def decode_list(shapes: Any) -> list[T]:
        if not isinstance(shapes, list):
            raise MalformedResponse(
                f"malformed response: expected a list, got {type(shapes).__name__}"
            )
        return [*map(decode, shapes)]

    return decode_list


def field_decoder[T](name: str, decode: Callable[[Any], T]) -> Callable[[Any], T]:
    """Return a decoder that applies `decode` to the field `name` of a response."""

    def decode_field(shape: Any) -> T:
        if not isinstance(shape, dict) or name not in shape:
            raise MalformedResponse(f"malformed response: missing field {name}")
        return decode(shape[name])

    return decode_field
