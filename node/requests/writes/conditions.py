"""Conditions of an append: what must not be in the stream yet, or the append is refused."""

from __future__ import annotations

import base64
import binascii
from collections.abc import Iterator
from typing import Annotated, Final, TypeAlias, TypeVar

import msgspec
from msgspec import UNSET, Meta, UnsetType

from ....replication.types import NoRecord
from ....storage.indexes.values import TermType
from ..problems import invalid
from ..queries import INTEGER_MAX, Count

After: TypeAlias = Annotated[int, Meta(ge=-1, le=INTEGER_MAX)]
"""The offset behind which nothing may be; -1: nothing at all."""


class Unchanged(msgspec.Struct, forbid_unknown_fields=True):
    """No record of this key behind offset `since`."""

    since: After
    """The offset behind which the key may not be; -1: it may not be there at all."""
    key: str | UnsetType = UNSET
    key_b64: str | UnsetType = UNSET


class NoMatch(msgspec.Struct, forbid_unknown_fields=True):
    """No record behind offset `after` that a search of the index with `eq` would find."""

    index: str
    """Name of an index."""
    eq: str | int | float | bool
    """A value: a number, true or false as JSON has it, or a text as in a search, where `"4711"` is
    the number on a `value:` index, unless `type` is `text`.
    """
    after: After
    """The offset behind which nothing may be found; -1: nothing at all."""
    type: TermType = "auto"
    """Type of `eq`, as in a search."""


CONDITIONS_MAX: Final = 100
"""Of a kind, in one append: each may have to be looked up."""
T = TypeVar("T")
Several: TypeAlias = Annotated[list[T], Meta(min_length=1, max_length=CONDITIONS_MAX)]


class Condition(msgspec.Struct, forbid_unknown_fields=True):
    """All that are given have to hold."""

    offset: Count | UnsetType = UNSET
    """The stream's next record gets this offset."""
    unchanged: Unchanged | Several[Unchanged] | UnsetType = UNSET
    """A key has no new record, or none of several has."""
    no_match: NoMatch | Several[NoMatch] | UnsetType = UNSET
    """An index finds no new record, or finds none for several values."""


_condition_decoder: Final = msgspec.json.Decoder(Condition)


def given_bytes(text: str | UnsetType | None, b64: str | UnsetType, field: str) -> bytes | None:
    """Return the bytes of a field that is given as text or as base64. Raises Problem."""
    if b64 is UNSET:
        if text is UNSET:
            raise invalid(field, "this field is needed; null is a tombstone")
        return text.encode() if text is not None else None
    if text is not UNSET:
        raise invalid(f"{field}_b64", "both are given; one of the two is wanted")
    try:
        return base64.b64decode(b64, validate=True)
    except (binascii.Error, ValueError) as error:
        raise invalid(f"{field}_b64", f"is not base64: {error}") from error


def conditions_of(text: str | UnsetType) -> tuple[NoRecord, ...]:
    """Return the conditions that a parameter `if` says, none without one. Raises Problem."""
    return () if isinstance(text, UnsetType) else tuple(records_excluded(_condition_of(text)))


def _condition_of(text: str) -> Condition:
    try:
        condition = _condition_decoder.decode(text)
    except msgspec.MsgspecError as error:
        raise invalid("if", str(error)) from error
    if condition.offset is not UNSET:
        raise invalid("if.offset", "is the parameter if_offset here")
    return condition


def records_excluded(condition: Condition) -> Iterator[NoRecord]:
    """Yield the records that there must not be. Raises Problem."""
    if condition.offset is condition.unchanged is condition.no_match is UNSET:
        raise invalid("if", "wanted offset, unchanged or no_match")
    for unchanged in _listed(condition.unchanged):
        if unchanged.key is UNSET and unchanged.key_b64 is UNSET:
            raise invalid("if.unchanged.key", "this field is needed")
        key = given_bytes(unchanged.key, unchanged.key_b64, "if.unchanged.key")
        yield NoRecord(key or b"", unchanged.since)
    for no_match in _listed(condition.no_match):
        eq = no_match.eq
        term = eq.encode() if isinstance(eq, str) else msgspec.json.encode(eq)
        yield NoRecord(term, no_match.after, no_match.index, no_match.type)


def _listed(given: T | list[T] | UnsetType) -> list[T]:
    if isinstance(given, UnsetType):
        return []
    return given if isinstance(given, list) else [given]
