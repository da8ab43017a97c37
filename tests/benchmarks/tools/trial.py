"""One run of a benchmark: its folder, and the results that it records."""

from __future__ import annotations

import statistics
from collections import defaultdict
from collections.abc import Mapping, Sequence
from pathlib import Path

from benchmarks.tools import report
from benchmarks.tools.report import number


class Trial:
    def __init__(self, folder: Path) -> None:
        self.folder = folder
        """An empty folder for nodes, removed at the end."""
        self.rounds: dict[str, dict[str, list[float]]] = {}
        """Each round's result, by row and column."""
        self.has_failed = False
        self._baselines: dict[str, str] = {}
        self._remarks: list[str] = []

    def note(self, row: str, figures: Mapping[str, float] | float) -> None:
        """Record results by column, or a single result. Recording a row again adds a round."""
        by_column = figures if isinstance(figures, Mapping) else {"": figures}
        for column, figure in by_column.items():
            self.rounds.setdefault(row, {}).setdefault(column, []).append(figure)
        told = (f"{column} {number(figure)}".strip() for column, figure in by_column.items())
        print(f"{row}: {'; '.join(told)}", flush=True)

    def compare(self, row: str, baseline: str) -> None:
        """Make the report show the row's per-round ratios to the row `baseline`."""
        self._baselines[row] = baseline

    def remark(self, text: str) -> None:
        self._remarks.append(text)

    def expect(self, holds: bool, otherwise: str) -> None:
        """Fail the benchmark with the message `otherwise` unless `holds`; the run continues."""
        if not holds:
            self.has_failed = True
            self.remark(f"**Failed: {otherwise}.**")

    def text(self) -> str:
        """Return the Markdown report: one table per set of columns, then the remarks."""
        tables = defaultdict[tuple[str, ...], list[list[str]]](list)
        for row, columns in self.rounds.items():
            tables[*columns].append([row, *(self._cell(row, column) for column in columns)])
        parts = [report.table(["", *columns], rows) for columns, rows in tables.items()]
        if any(len(each) > 1 for columns in self.rounds.values() for each in columns.values()):
            parts.append("Medians of the rounds, with the least and the largest.\n")
        if baselines := "; ".join(dict.fromkeys(self._baselines.values())):
            parts.append(f"×: median and 95 % interval of the rounds' ratios to: {baselines}.\n")
        return "\n".join([*parts, *(f"{text}\n" for text in self._remarks)])

    def _cell(self, row: str, column: str) -> str:
        ours = self.rounds[row][column]
        theirs = self.rounds.get(self._baselines.get(row, ""), {}).get(column)
        return report.middle(ours) + (f", {spread(ours, theirs)}" if theirs else "")


def spread(ours: Sequence[float], theirs: Sequence[float]) -> str:
    """Format the median ratio of paired rounds, with its 95 % confidence interval (sign test)."""
    ratios = sorted(a / b for a, b in zip(ours, theirs, strict=True))
    middle, reach = len(ratios) // 2, round(0.98 * len(ratios) ** 0.5)
    low, high = ratios[max(0, middle - reach)], ratios[min(len(ratios) - 1, middle + reach)]
    return f"**{statistics.median(ratios):.2f} ×** ({low:.2f}–{high:.2f})"
