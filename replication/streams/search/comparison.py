"""The query term of `<`, `<=`, `>` and `>=`."""

from __future__ import annotations

import operator
from collections.abc import Callable, Collection, Iterable, Sequence
from decimal import Decimal
from typing import Any, Final

from cute_logger.common.type_mismatch import TypeMismatch
from cute_logger.common.where import Comparison, number_in_text
from cute_logger.storage.indexes.members import Cell
from cute_logger.storage.indexes.values import NUMBER, TEXT, Source, Value, parse_literal

from .query import Term

_OPERATORS: Final[dict[str, Callable[[Any, Any], bool]]] = {
    "<": operator.lt,
    "<=": operator.le,
    ">": operator.gt,
    ">=": operator.ge,
}
_NUMBER_TYPES: Final = frozenset({int, float, Decimal})


class ComparisonTerm(Term):
    """A term that matches records in which `source` has a number on one side of a bound.

    A text that spells a number counts as that number. Python compares integers and floats exactly.
    The term has no `values`, so no index or byte search can rule a record out.
    """

    def __init__(self, source: Source, comparison: Comparison) -> None:
        super().__init__(source, ())
        self._compare = _OPERATORS[comparison.operator.removeprefix("~")]
        self._bound = parse_literal(comparison.bound.encode()).exact
        self.type_check = _ComparisonCheck(comparison)

    @property
    def can_use_index(self) -> bool:
        return False

    def accepts(self, values: Collection[Value]) -> bool:
        for rank, exact in values:
            if rank == NUMBER and self._compare(exact, self._bound):
                return True
            if rank == TEXT and self._test_text(exact.decode("latin-1")):
                return True
        return False

    def test_cells(self, cells: Sequence[Cell]) -> Iterable[bool]:
        compare, bound = self._compare, self._bound
        passing = set(filter(self._test_text, _texts_in(cells)))
        return [
            compare(cell, bound) if type(cell) in _NUMBER_TYPES else cell in passing
            for cell in cells
        ]

    def may_be_in(self, body: bytes) -> bool:
        return True

    def _test_text(self, text: str) -> bool:
        number = number_in_text(text)
        return number is not None and self._compare(number, self._bound)


class _ComparisonCheck:
    """The `TypeCheck` of a comparison: it looks for texts that are not numbers."""

    def __init__(self, term: Comparison) -> None:
        self.points: list[bytes] = []
        detail = f"the comparison skipped values of {term.name} that are text and not a number"
        self._report = TypeMismatch(str(term), detail)

    def mismatches(self, cells: Sequence[Cell]) -> dict[Cell, TypeMismatch]:
        return {text: self._report for text in _texts_in(cells) if number_in_text(text) is None}

    def has_mismatch(self, values: Collection[Value]) -> bool:
        for rank, exact in values:
            if rank == TEXT and number_in_text(exact.decode("latin-1")) is None:
                return True
        return False

    def is_reported(self, found: Collection[TypeMismatch]) -> bool:
        return self._report in found


def _texts_in(cells: Sequence[Cell]) -> set[str]:
    return {cell for cell in cells if type(cell) is str}
