"""The query term of `<`, `<=`, `>` and `>=`."""

from __future__ import annotations

import operator
from collections.abc import Callable, Collection, Iterable, Sequence
from decimal import Decimal
from typing import Any, Final

from cute_logger.common.where import Comparison, is_number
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

    It sees the numbers that an equality with a bare number finds: in JSON no strings, and in keys
    and headers, which have no types, the texts that spell a number. Python compares integers and
    floats exactly. The term has no `values`, so no index or byte search can rule a record out.
    """

    def __init__(self, source: Source, comparison: Comparison) -> None:
        super().__init__(source, ())
        self._compare = _OPERATORS[comparison.operator]
        self._bound = parse_literal(comparison.bound.encode()).exact

    @property
    def can_use_index(self) -> bool:
        return False

    def accepts(self, values: Collection[Value]) -> bool:
        for rank, exact in values if self.source.is_json else map(_spelled_number, values):
            if rank == NUMBER and self._compare(exact, self._bound):
                return True
        return False

    def test_cells(self, cells: Sequence[Cell]) -> Iterable[bool]:
        compare, bound = self._compare, self._bound
        return [type(cell) in _NUMBER_TYPES and compare(cell, bound) for cell in cells]

    def may_be_in(self, body: bytes) -> bool:
        return True


def _spelled_number(value: Value) -> Value:
    """Return the number that a text spells, or else the value itself."""
    is_spelled = value.rank == TEXT and is_number(value.exact.decode("latin-1"))
    return parse_literal(value.exact) if is_spelled else value
