"""Conditional appends, which are refused if the stream already has a conflicting record."""

from __future__ import annotations

import base64
import binascii
from collections.abc import Iterator
from dataclasses import replace
from typing import Annotated, Final, TypeAlias, TypeVar

import msgspec
from msgspec import UNSET, Meta, UnsetType

from cute_logger.common.partitions import stored_name
from cute_logger.replication.model.types import AskedItems, NoRecord, RecordMark, RequestedTerm
from cute_logger.storage.indexes.values import TermType

from ..names import checked_name
from ..problems import invalid
from ..queries import INTEGER_MAX, Count
from ..terms import Items, check_size, parse_items

After: TypeAlias = Annotated[int, Meta(ge=-1, le=INTEGER_MAX)]
"""An offset after which no matching record may exist; -1: none at all."""
StreamId: TypeAlias = Annotated[str, Meta(min_length=1, max_length=256)]


class ReadRecord(msgspec.Struct, forbid_unknown_fields=True):
    """The fields that tell a record from another at its offset, as in a recreated stream."""

    timestamp: Annotated[int, Meta(ge=-INTEGER_MAX - 1, le=INTEGER_MAX)]
    value_crc32: Annotated[int, Meta(ge=0, lt=1 << 32)]
    """CRC-32 of the value, as in zlib; 0 for a tombstone."""


class Unchanged(msgspec.Struct, forbid_unknown_fields=True):
    """The condition that no record with this key was committed after the offset `since`."""

    since: After
    """Offset after which the key must not occur; -1: it must not occur at all."""
    key: str | UnsetType = UNSET
    key_b64: str | UnsetType = UNSET
    stream: str | UnsetType = UNSET
    """The partition to which `since` belongs; by default, that which the append names."""
    record: ReadRecord | UnsetType = UNSET
    """The key's record that must still be at `since`. Without `stream`, in any partition."""
    stream_id: StreamId | UnsetType = UNSET
    """The `id` that the stream must have, for this condition alone."""


class NoMatch(msgspec.Struct, forbid_unknown_fields=True):
    """The condition that no record after `after` matches `any`, or has `eq` in `index`."""

    after: After | UnsetType = UNSET
    """Offset after which no record may match; -1: none may match at all."""
    stream: str | UnsetType = UNSET
    """The partition to which `after` belongs; by default, that which the append names."""
    after_index: Count | UnsetType = UNSET
    """Instead of `after`, the Raft index after which no record may match: the `index` of the
    first page of a query."""
    any: Items | UnsetType = UNSET
    """A query: a record matches if it matches all terms of any of these lists. `[[]]` matches
    all."""
    index: str | UnsetType = UNSET
    """Name of a secondary index, instead of `any`."""
    eq: str | int | float | bool | UnsetType = UNSET
    """The value. Without a `type`, `4711` and `"4711"` each conflict with both the number and the
    string, and a text in quotes conflicts with and without them."""
    type: TermType | UnsetType = UNSET
    """Type of `eq`, as in a search; by default `auto`."""
    stream_id: StreamId | UnsetType = UNSET
    """The `id` that the stream must have, for this condition alone."""


CONDITIONS_MAX: Final = 100
"""Limit on one append's conditions of each kind, since each may need a look-up."""
T = TypeVar("T")
Several: TypeAlias = Annotated[list[T], Meta(min_length=1, max_length=CONDITIONS_MAX)]


class Condition(msgspec.Struct, forbid_unknown_fields=True):
    """Conditions of an append; all that are given have to hold."""

    offset: Count | UnsetType = UNSET
    """The offset that the stream's next record must get."""
    unchanged: Unchanged | Several[Unchanged] | UnsetType = UNSET
    """One or more keys that must have no new record."""
    no_match: NoMatch | Several[NoMatch] | UnsetType = UNSET
    """One or more queries, or values of a secondary index, that no new record may match."""
    stream_id: StreamId | UnsetType = UNSET
    """The `id` that the stream must have, from the read or receipt that gave the offsets."""


_condition_decoder: Final = msgspec.json.Decoder(Condition)


def given_bytes(text: str | UnsetType | None, b64: str | UnsetType, field: str) -> bytes | None:
    """Return the bytes of a field that is given as text or as base64. Raises Problem."""
    if b64 is UNSET:
        if text is UNSET:
            raise invalid(field, "missing required field; use null for a tombstone")
        return text.encode() if text is not None else None
    # Null beside empty base64 could mean either no bytes or a tombstone.
    if text is not UNSET and (text is not None or not b64):
        raise invalid(f"{field}_b64", "specify either the text or the base64 field, not both")
    if "\n" in b64:  # MIME encoders break lines
        b64 = b64.replace("\r\n", "").replace("\n", "")
    try:
        return base64.b64decode(b64, validate=True)
    except (binascii.Error, ValueError) as error:
        raise invalid(f"{field}_b64", f"is not base64: {error}") from error


def parse_conditions(text: str | UnsetType) -> tuple[NoRecord, ...]:
    """Parse the JSON conditions of the parameter `if`; empty if it is absent. Raises Problem."""
    return () if isinstance(text, UnsetType) else tuple(no_record_checks(_parse_condition(text)))


def _parse_condition(text: str) -> Condition:
    try:
        condition = _condition_decoder.decode(text)
    except msgspec.MsgspecError as error:
        raise invalid("if", str(error)) from error
    except UnicodeError as error:
        raise invalid("if", "expected UTF-8") from error
    if condition.offset is not UNSET:
        raise invalid("if.offset", "use the parameter if_offset instead")
    return condition


def no_record_checks(condition: Condition) -> Iterator[NoRecord]:
    """Convert a request's condition into `NoRecord` checks for the replica. Raises Problem."""
    given: list[Unchanged | NoMatch] = [
        *_as_list(condition.unchanged),
        *_as_list(condition.no_match),
    ]
    if not given and condition.offset is condition.stream_id is UNSET:
        raise invalid("if", "expected offset, unchanged, no_match or stream_id")
    if isinstance(condition.no_match, list):
        check_size((each.any for each in condition.no_match if each.any), "if.no_match")
    if condition.stream_id and all(each.stream_id for each in given):  # none of them inherits it
        yield NoRecord([], -1, stream_id=condition.stream_id)
    for each in given:
        excluded = (
            _convert_unchanged(each) if isinstance(each, Unchanged) else _convert_no_match(each)
        )
        if each.stream is not UNSET:
            name = checked_name("if", each.stream, writes=False)
            excluded = replace(excluded, partition=stored_name(name))
        stream_id = each.stream_id or condition.stream_id
        yield replace(excluded, stream_id=stream_id) if stream_id else excluded


def _convert_unchanged(unchanged: Unchanged) -> NoRecord:
    if unchanged.key is UNSET and unchanged.key_b64 is UNSET:
        raise invalid("if.unchanged.key", "missing required field")
    key = given_bytes(unchanged.key, unchanged.key_b64, "if.unchanged.key")
    excluded = NoRecord.with_value(key or b"", unchanged.since)
    if (record := unchanged.record) is UNSET:
        return excluded
    if unchanged.since < 0:
        raise invalid("if.unchanged.since", "expected the offset of the record, got -1")
    return replace(excluded, record=RecordMark(record.timestamp, record.value_crc32))


def _convert_no_match(no_match: NoMatch) -> NoRecord:
    if no_match.after_index is UNSET:
        if no_match.after is UNSET:
            raise invalid("if.no_match.after", "missing required field (or use after_index)")
        return NoRecord(_items_of(no_match), no_match.after)
    if not (no_match.after is no_match.stream is UNSET):
        raise invalid("if.no_match.after_index", "cannot be used with after or stream")
    return NoRecord(_items_of(no_match), -1, after_index=no_match.after_index)


def _items_of(no_match: NoMatch) -> AskedItems:
    index, eq = no_match.index, no_match.eq
    if no_match.any is not UNSET:
        if not (index is eq is no_match.type is UNSET):
            raise invalid("if.no_match.any", "index, eq and type belong in its terms")
        if any(None in (term.among, term.type) for item in no_match.any for term in item):
            raise invalid("if.no_match.any", "in and type must not be null in a condition")
        return parse_items(no_match.any, "if.no_match.any")
    if index is UNSET or eq is UNSET:
        missing = "index" if index is UNSET else "eq"
        raise invalid(f"if.no_match.{missing}", "missing required field (or use any)")
    term = eq.encode() if isinstance(eq, str) else msgspec.json.encode(eq)
    values: list[tuple[bytes, TermType]] = [(term, no_match.type or "auto")]
    if no_match.type is UNSET and term.lstrip().startswith(b'"'):
        values.append((term, "text"))  # its quotes may belong to the text
    return [[RequestedTerm(index, values)]]


def _as_list[T](given: T | list[T] | UnsetType) -> list[T]:
    if isinstance(given, UnsetType):
        return []
    return given if isinstance(given, list) else [given]
