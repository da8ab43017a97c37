"""The detection of values that a term misses only because of their type.

A field may be the number 503 in one record and the text "503" in the next. A term matches only its
own type, so a page reports the terms for which that made a difference to its result.
"""

from __future__ import annotations

import shlex
from collections.abc import Collection, Iterable, Sequence
from functools import cached_property
from typing import Final, Protocol

from cute_logger.common.type_mismatch import TypeMismatch
from cute_logger.common.where import Comparison, FieldTerm, TermLiteral, is_number
from cute_logger.storage.indexes.members import Cell, to_cell
from cute_logger.storage.indexes.values import (
    FALSE,
    NULL,
    NUMBER,
    TEXT,
    TRUE,
    Value,
    encode,
    parse_literal,
    text_value,
)

from .terms import SearchRequest, Terms

_KEYWORDS: Final = {NULL: "null", FALSE: "false", TRUE: "true"}
_TWIN_CHARS_MAX: Final = 100
_SHOWN_VALUES_MAX: Final = 20
_DIGIT_TEXTS: Final = SearchRequest(ge=b"-0", lt=b":", type="text")
"""The range of the texts that begin like a number."""


class TypeCheck(Protocol):
    """The test for the values that one term misses because of their type. Queries share it."""

    def mismatches(self, cells: Sequence[Cell]) -> dict[Cell, TypeMismatch]:
        """Return the report for each of the distinct `cells` that has the wrong type."""

    def has_mismatch(self, values: Collection[Value]) -> bool:
        """Return whether any value of a record has the wrong type; faster than `mismatches`."""

    def is_reported(self, found: Collection[TypeMismatch]) -> bool:
        """Return whether a page with these reports can stop checking the term."""

    @property
    def points(self) -> list[bytes]:
        """The values of the wrong type, encoded as in a secondary index."""


class EqualityCheck:
    """The check of `=` and `!=`: it finds *twins*, such as "503" for 503, or true for "true"."""

    def __init__(self, term: FieldTerm, twins: dict[Value, TermLiteral]) -> None:
        self.points = [encode(twin) for twin in twins]
        self._term = term
        self._twins = twins
        self._cells = frozenset(map(to_cell, twins))

    def mismatches(self, cells: Sequence[Cell]) -> dict[Cell, TypeMismatch]:
        found = self._cells.intersection(cells)
        return dict.fromkeys(found, self._report) if found else {}

    def has_mismatch(self, values: Collection[Value]) -> bool:
        return not self._twins.keys().isdisjoint(values)

    def is_reported(self, found: Collection[TypeMismatch]) -> bool:
        return bool(found) and self._report in found

    @cached_property
    def _report(self) -> TypeMismatch:
        term, twins = self._term, self._twins.values()
        verb = "did not exclude" if term.is_negated else "skipped"
        if all(twin.is_text for twin in twins):
            kind = "are stored as text"
        elif any(twin.is_text for twin in twins):
            kind = "have another type"
        else:
            kind = "are not stored as text"
        instead = str(term._replace(values=(*term.values, *twins)))
        if len(term.values) > _SHOWN_VALUES_MAX:
            subject = f"the term on {term.name}"
            remedy = "give each value with and without quotes"
        else:
            subject = str(term)
            remedy = f"filter by {shlex.quote(instead)}"
        detail = f"{subject} {verb} values that {kind}; for both types, {remedy}"
        return TypeMismatch(str(term), detail, instead)


def equality_check(term: FieldTerm, values: Sequence[Value]) -> EqualityCheck | None:
    """Return the check of a term on JSON, given its parsed `values`; None if it misses no twin."""
    twins = {}
    for (text, _), value in zip(term.values, values, strict=True):
        if value.rank != TEXT:
            twins[text_value(text.encode())] = TermLiteral(text, True)
        elif _spells_scalar(text):
            twins[parse_literal(text.encode())] = TermLiteral(text, False)
    for value in values:
        twins.pop(value, None)
    return EqualityCheck(term, twins) if twins else None


def index_check(index: str, values: Iterable[Value]) -> EqualityCheck | None:
    """Like `equality_check`, for a search of the index named `index`."""
    distinct = [*dict.fromkeys(values)]
    return equality_check(FieldTerm(index, tuple(map(_literal_of, distinct))), distinct)


def range_check(index: str, terms: Terms) -> tuple[SearchRequest, TypeMismatch] | None:
    """Return a search for values of the type that a range misses, and the report if it finds one.

    Return None unless the bounds are all numbers, or all texts that spell numbers.
    """
    bounds = {operator: _literal_of(value) for operator, value in terms.bounds().items()}
    types = {bound.is_text for bound in bounds.values()}
    are_numbers = all(is_number(bound.text) for bound in bounds.values())
    if not (terms.source.is_json and len(types) == 1 and are_numbers):
        return None
    if types == {True}:
        numbers = {operator: bound.text.encode() for operator, bound in bounds.items()}
        search = SearchRequest(ge=numbers.get(">="), lt=numbers.get("<"))
        kind = "numbers, not as text"
    else:
        search = _DIGIT_TEXTS
        kind = "text"
    plain = [Comparison(index, operator, bound.text) for operator, bound in bounds.items()]
    instead = [str(term.converting()) for term in plain]
    detail = (
        f"this range of the index {index} may have skipped values that are stored as {kind};"
        f" to compare both as numbers, filter by {shlex.join(instead)}"
    )
    return search, TypeMismatch(" ".join(map(str, plain)), detail, " ".join(instead))


def _spells_scalar(text: str) -> bool:
    return len(text) <= _TWIN_CHARS_MAX and (is_number(text) or text in _KEYWORDS.values())


def _literal_of(value: Value) -> TermLiteral:
    if value.rank == TEXT:
        return TermLiteral(value.exact.decode(errors="replace"), True)
    return TermLiteral(str(value.exact) if value.rank == NUMBER else _KEYWORDS[value.rank], False)
