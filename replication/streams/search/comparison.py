"""The query term of `<`, `<=`, `>` and `>=`, with or without `~`."""

from __future__ import annotations

import operator
import shlex
from collections.abc import Callable, Collection, Iterable, Sequence
from decimal import Decimal
from typing import Any, Final

from cute_logger.common.type_mismatch import TypeMismatch
from cute_logger.common.where import Comparison, is_number, number_in_text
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

    With `~`, it sees the texts that spell a number in JSON too.
    """

    def __init__(self, source: Source, comparison: Comparison) -> None:
        super().__init__(source, ())
        self._compare = _OPERATORS[comparison.operator.removeprefix("~")]
        self._bound = parse_literal(comparison.bound.encode()).exact
        self._converts_text = comparison.converts_text
        test_text = self._test_text if source.is_json else self._test_skipped_text
        self.type_check = _ComparisonCheck(comparison, test_text)

    @property
    def can_use_index(self) -> bool:
        return False

    def accepts(self, values: Collection[Value]) -> bool:
        for rank, exact in values if self.source.is_json else map(_spelled_number, values):
            if rank == NUMBER and self._compare(exact, self._bound):
                return True
            if rank == TEXT and self._converts_text and self._test_text(exact.decode("latin-1")):
                return True
        return False

    def test_cells(self, cells: Sequence[Cell]) -> Iterable[bool]:
        compare, bound = self._compare, self._bound
        passing = set(filter(self._test_text, _texts_in(cells))) if self._converts_text else ()
        return [
            compare(cell, bound) if type(cell) in _NUMBER_TYPES else cell in passing
            for cell in cells
        ]

    def may_be_in(self, body: bytes) -> bool:
        return True

    def _test_text(self, text: str) -> bool | None:
        """Compare the number that a text spells; return None if it spells none."""
        number = number_in_text(text)
        return None if number is None else self._compare(number, self._bound)

    def _test_skipped_text(self, text: str) -> bool | None:
        """Like `_test_text` for a key or header, but False for a text that needs no `~`."""
        return False if is_number(text) else self._test_text(text)


class _ComparisonCheck:
    """The `TypeCheck` of a comparison: it looks for texts that would pass, or are not numbers."""

    def __init__(self, term: Comparison, test_text: Callable[[str], bool | None]) -> None:
        self.points: list[bytes] = []
        self._test_text = test_text
        detail = f"the comparison skipped values of {term.name} that are text and not a number"
        self._reports: dict[bool | None, TypeMismatch] = {None: TypeMismatch(str(term), detail)}
        """The report for each result of `test_text` that needs one."""
        if not term.converts_text:
            instead = str(term.converting())
            detail = (
                f"{term} skipped numbers that are stored as text;"
                f" to compare them too, write {shlex.quote(instead)}"
            )
            self._reports[True] = TypeMismatch(str(term), detail, instead)

    def mismatches(self, cells: Sequence[Cell]) -> dict[Cell, TypeMismatch]:
        reports = ((text, self._reports.get(self._test_text(text))) for text in _texts_in(cells))
        return {text: report for text, report in reports if report is not None}

    def has_mismatch(self, values: Collection[Value]) -> bool:
        for rank, exact in values:
            if rank == TEXT and self._test_text(exact.decode("latin-1")) in self._reports:
                return True
        return False

    def is_reported(self, found: Collection[TypeMismatch]) -> bool:
        # A report with a remedy ends the check: the term with `~` reports any other texts.
        return bool(found) and self._reports.get(True, self._reports[None]) in found


def _texts_in(cells: Sequence[Cell]) -> set[str]:
    return {cell for cell in cells if type(cell) is str}


def _spelled_number(value: Value) -> Value:
    """Return the number that a text spells, or else the value itself."""
    is_spelled = value.rank == TEXT and is_number(value.exact.decode("latin-1"))
    return parse_literal(value.exact) if is_spelled else value
