"""Warnings about rows of a CSV file that become records, although they may not be data."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from typing import Final

_TOTALS: Final = frozenset({"total", "totals", "subtotal", "grand total", "sum"})


class Doubts:
    """The doubtful rows of one file: the first line and the count for each reason."""

    def __init__(self, heading: list[str]) -> None:
        self._heading = heading
        self._first_lines: dict[str, int] = {}
        self._counts = Counter[str]()
        self._row_count = self._short_count = 0
        self._short_end: int | None = None
        """Line number of the newest row, if it has fewer cells than the header."""

    def examine(self, row: list[str], line: str, line_number: int) -> None:
        """Take the next row that becomes a record, with the `line` in which it ends."""
        is_short = len(row) < len(self._heading)
        self._row_count += 1
        self._short_count += is_short
        self._short_end = line_number if is_short else None
        if reason := self._reason(row, line):
            self._first_lines.setdefault(reason, line_number)
            self._counts[reason] += 1

    def notes(self) -> Iterator[str]:
        """Yield a remark for each reason, after the last row."""
        for reason, line_number in self._first_lines.items():
            total = f" ({self._counts[reason]:,} such lines)" if self._counts[reason] > 1 else ""
            yield f"line {line_number} {reason}, and becomes a record{total}"
        if self._short_end and self._short_count == 1 < self._row_count:
            yield (
                f"line {self._short_end} is the only short row, and becomes a record."
                " It may be a footer, or the file may be truncated"
            )

    def _reason(self, row: list[str], line: str) -> str | None:
        if row == self._heading:  # of one column
            return "repeats the header"
        first = row[0].strip()
        if not first and "".join(row).isspace() and '"' not in line:
            return "has only spaces"
        if len(row) > 1 and first.rstrip(":").lower() in _TOTALS:
            return "looks like a total"
        return None
