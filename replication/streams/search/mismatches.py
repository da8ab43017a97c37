"""The detection of values that a term misses only because of their type.

A field may be the number 503 in one record and the text "503" in the next. A term without a type
matches both. One that asks for the text matches only that, so a page reports it if that made a
difference to its result.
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
)

from .terms import SearchRequest, Terms

_KEYWORDS: Final = {NULL: "null", FALSE: "false", TRUE: "true"}
_TWIN_CHARS_MAX: Final = 100
_SHOWN_VALUES_MAX: Final = 20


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
    """The check of `=` and `!=`: it finds *twins*, such as 503 for "503", or true for "true"."""

    def __init__(self, term: FieldTerm, twins: Collection[Value]) -> None:
        self.points = [encode(twin) for twin in twins]
        self._term = term
        self._twins = frozenset(twins)
        self._cells = frozenset(map(to_cell, twins))

    def mismatches(self, cells: Sequence[Cell]) -> dict[Cell, TypeMismatch]:
        found = self._cells.intersection(cells)
        return dict.fromkeys(found, self._report) if found else {}

    def has_mismatch(self, values: Collection[Value]) -> bool:
        return not self._twins.isdisjoint(values)

    def is_reported(self, found: Collection[TypeMismatch]) -> bool:
        return bool(found) and self._report in found

    @cached_property
    def _report(self) -> TypeMismatch:
        term = self._term
        verb = "did not exclude" if term.is_negated else "skipped"
        untyped = (
            TermLiteral(each.text, False) if _spells_scalar(each.text) else each
            for each in term.values
        )
        instead = str(term._replace(values=tuple(dict.fromkeys(untyped))))
        if len(term.values) > _SHOWN_VALUES_MAX:
            subject = f"the term on {term.name}"
            remedy = "give its values without quotes"
        else:
            subject = str(term)
            remedy = f"filter by {shlex.quote(instead)}"
        detail = f"{subject} {verb} values that are not stored as text; for both types, {remedy}"
        return TypeMismatch(str(term), detail, instead)


def equality_check(term: FieldTerm, values: Iterable[Value]) -> EqualityCheck | None:
    """Return the check of a term on JSON, given its parsed `values`; None if it misses no twin."""
    scalars = {parse_literal(text.encode()) for text, _ in term.values if _spells_scalar(text)}
    twins = scalars.difference(values)
    return EqualityCheck(term, twins) if twins else None


def index_check(index: str, values: Iterable[Value]) -> EqualityCheck | None:
    """Like `equality_check`, for a search of the index named `index`."""
    distinct = [*dict.fromkeys(values)]
    return equality_check(FieldTerm(index, tuple(map(_literal_of, distinct))), distinct)


def range_check(index: str, terms: Terms) -> tuple[SearchRequest, TypeMismatch] | None:
    """Return a search for the numbers that a range of texts misses, and the report if it finds one.

    Return None unless the bounds are all texts that spell numbers.
    """
    bounds = {operator: _literal_of(value) for operator, value in terms.bounds().items()}
    are_numeric = all(bound.is_text and is_number(bound.text) for bound in bounds.values())
    if not (terms.source.is_json and bounds and are_numeric):
        return None
    numbers = {operator: bound.text.encode() for operator, bound in bounds.items()}
    search = SearchRequest(ge=numbers.get(">="), lt=numbers.get("<"))
    instead = [str(Comparison(index, operator, bound.text)) for operator, bound in bounds.items()]
    detail = (
        f"this range of texts in the index {index} skipped values that are stored as numbers;"
        f" to compare both as numbers, filter by {shlex.join(instead)}"
    )
    return search, TypeMismatch(" ".join(instead), detail, " ".join(instead))


def _spells_scalar(text: str) -> bool:
    return len(text) <= _TWIN_CHARS_MAX and (is_number(text) or text in _KEYWORDS.values())


def _literal_of(value: Value) -> TermLiteral:
    if value.rank == TEXT:
        return TermLiteral(value.exact.decode(errors="replace"), True)
    return TermLiteral(str(value.exact) if value.rank == NUMBER else _KEYWORDS[value.rank], False)
