"""The terms of a search: a value, or a range of values, of a record's source."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from typing import Final

import msgspec
from xxhash import xxh3_64_digest

from cute_logger.common.where import number_in_text
from cute_logger.storage.indexes.values import (
    FALSE,
    NULL,
    NUMBER,
    TEXT,
    TRUE,
    Source,
    TermType,
    Value,
    encode,
    escape_for_key,
    may_be_truncated,
    parse_literal,
    text_value,
)

from ...errors import BadSearch

_TYPES: Final = {
    NULL: "null",
    FALSE: "boolean",
    TRUE: "boolean",
    NUMBER: "number",
    TEXT: "text",
}
_LAST: Final = b"\xff" * 9
"""A key suffix that sorts after every encoded offset."""


@dataclass(frozen=True, slots=True)
class SearchRequest:
    """A client's search: `eq`, or `prefix`, or a range by `ge`, `lt` or both."""

    eq: bytes | None = None
    ge: bytes | None = None
    lt: bytes | None = None
    prefix: bytes | None = None
    is_descending: bool = False
    type: TermType = "auto"
    """Type of `eq`, `ge` and `lt`."""

    def digest(self) -> bytes:
        """Return the digest that distinguishes this search's cursors from those of others."""
        type_ = () if self.type == "auto" else (self.type,)  # as in stored cursors
        return xxh3_64_digest(
            msgspec.msgpack.encode(
                (self.eq, self.ge, self.lt, self.prefix, self.is_descending, *type_)
            )
        )


class Terms:
    """A client's search, with its terms parsed into the values of the index's source."""

    def __init__(self, asked: SearchRequest, source: Source) -> None:
        """Parse `asked`. Raises BadSearch."""
        _check_request(asked)
        self.is_descending = asked.is_descending
        self.source = source
        self._prefix = asked.prefix
        self.eq, self._ge, self._lt = (
            None if term is None else parse_term(term, asked.type, source)
            for term in (asked.eq, asked.ge, asked.lt)
        )
        bounds = [each for each in (self._ge, self._lt) if each is not None]
        self._ranks = _ranks_of_type(bounds[0]) if len(bounds) == 1 else range(NULL, TEXT + 1)
        """The value types (ranks) that the range covers: with one bound, only that bound's type."""

    def types(self) -> dict[str, str]:
        """Return the type that each of `eq`, `ge` and `lt` was parsed as."""
        given = {"eq": self.eq, "ge": self._ge, "lt": self._lt}
        return {name: _TYPES[value.rank] for name, value in given.items() if value is not None}

    def bounds(self) -> dict[str, Value]:
        """Return the bounds of a range by operator, `>=` and `<`."""
        given = {">=": self._ge, "<": self._lt}
        return {operator: value for operator, value in given.items() if value is not None}

    def span(self) -> tuple[bytes, bytes]:
        """Return the range `[low, high)` of tree keys that a range or prefix may accept."""
        assert self.eq is None
        if self._prefix is not None:
            low = bytes([TEXT]) + escape_for_key(self._prefix)
            return low, _successor(low)
        low = encode(self._ge) if self._ge is not None else bytes([self._ranks.start])
        if self._lt is None:
            return low, bytes([self._ranks.stop])
        high = encode(self._lt)
        return low, high + _LAST if may_be_truncated(self._lt) else high

    def matching_values(self, values: Iterable[Value]) -> Iterator[Value]:
        """Yield those of a record's values that match."""
        return (value for value in values if self._accept(value))

    def _accept(self, value: Value) -> bool:
        if self.eq is not None:
            return value == self.eq
        if self._prefix is not None:
            return value.rank == TEXT and value.exact.startswith(self._prefix)
        if value.rank not in self._ranks:
            return False
        return (self._ge is None or value >= self._ge) and (self._lt is None or value < self._lt)


def parse_term(term: bytes, type_: TermType, source: Source) -> Value:
    """Parse a search or condition term into an index value. Raises BadSearch."""
    if type_ == "auto":
        return source.parse(term)
    if type_ == "text":
        return text_value(term)
    value = parse_literal(term)
    if value == text_value(term):
        raise BadSearch(
            "type: expected the term to be a JSON number, string, true, false or null", field="type"
        )
    if not source.is_json and value.rank != TEXT:
        raise BadSearch("type: keys and headers can only be searched as text", field="type")
    return value


def equal_values(term: bytes, type_: TermType, source: Source) -> list[Value]:
    """Return the values that an equality matches. Raises BadSearch.

    Without a type, 4711 is both the number and the text, and likewise true, false and null.
    """
    value = parse_term(term, type_, source)
    return [value, text_value(term)] if type_ == "auto" and value.rank != TEXT else [value]


class NumericTexts(Terms):
    """The search for the texts that spell a number within the range of other `Terms`."""

    def __init__(self, numbers: Terms) -> None:
        # The bounds cover the first characters of numbers: signs, the point and digits.
        super().__init__(SearchRequest(ge=b"+", lt=b":", type="text"), numbers.source)
        self._numbers = numbers

    def _accept(self, value: Value) -> bool:
        number = number_in_text(value.exact.decode("latin-1")) if value.rank == TEXT else None
        return number is not None and self._numbers._accept(Value(NUMBER, number))


def _check_request(asked: SearchRequest) -> None:
    ranges = asked.ge is not None or asked.lt is not None
    given = [asked.eq is not None, asked.prefix is not None, ranges]
    if not any(given):
        raise BadSearch("eq: missing parameter: specify eq, ge, lt or prefix", field="eq")
    if sum(given) > 1:
        field = "prefix" if asked.prefix is not None else "eq"
        raise BadSearch(
            f"{field}: eq, prefix and a range (ge, lt) are mutually exclusive", field=field
        )


def _ranks_of_type(value: Value) -> range:
    """Return the ranks of the values that have the type of `value`."""
    rank = value.rank
    return range(FALSE, TRUE + 1) if rank in (FALSE, TRUE) else range(rank, rank + 1)


def _successor(low: bytes) -> bytes:
    """Return the smallest byte string that is greater than all those with the prefix `low`."""
    kept = low.rstrip(b"\xff")
    return kept[:-1] + bytes([kept[-1] + 1])
