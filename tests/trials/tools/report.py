"""Figures of several rounds as Markdown, and the files of a report."""

from __future__ import annotations

import argparse
import json
import statistics
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path

from trials.tools.svg import number

BUILD = Path(__file__).resolve().parents[3] / "build"
RESULTS = BUILD / "trials"


def add_folders(parser: argparse.ArgumentParser) -> None:
    """Add the options that say where nodes write, and where the report goes."""
    parser.add_argument("--data", type=Path, default=BUILD, help="where nodes write")
    parser.add_argument("--results", type=Path, default=RESULTS, help="where the report goes")


def table(headings: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    lines = [headings, ["---"] * len(headings), *rows]
    return "".join(f"| {' | '.join(cells)} |\n" for cells in lines)


def figures_table(heading: str, found: Mapping[str, Mapping[str, float]]) -> str:
    """A row for each name in `found`, whose figures all have the same names."""
    rows = [[name, *(f"{figure:,}" for figure in each.values())] for name, each in found.items()]
    return table([heading, *next(iter(found.values()))], rows)


def middle(values: Sequence[float]) -> str:
    """The median, with the least and the largest of several rounds."""
    if not values:
        return "-"
    median = number(statistics.median(values))
    if len(values) == 1:
        return median
    return f"{median} ({number(min(values))}–{number(max(values))})"


def ratio(ours: Sequence[float], theirs: Sequence[float]) -> float | None:
    """The median of the ratios of values measured right after each other."""
    pairs = [a / b for a, b in zip(ours, theirs, strict=False) if b]
    return statistics.median(pairs) if pairs else None


def described(description: Mapping[str, str]) -> str:
    return "; ".join(f"{name} {text}" for name, text in description.items())


def machine_table(description: Mapping[str, str], limits: Mapping[str, float]) -> str:
    rows = [[name, number(figure)] for name, figure in limits.items()]
    return f"{described(description)}.\n\n{table(['what the machine can do at best', ''], rows)}"


def write(folder: Path, name: str, text: str, raw: object, plots: Mapping[str, str]) -> Path:
    """Write `NAME.md`, `.json` and one SVG for each plot; return the first."""
    folder.mkdir(parents=True, exist_ok=True)
    shown = "".join(f"\n![{plot}]({name}-{plot}.svg)\n" for plot in plots)
    path = folder / f"{name}.md"
    path.write_text(text + shown)
    (folder / f"{name}.json").write_text(json.dumps(raw, indent=1) + "\n")
    for plot, drawing in plots.items():
        (folder / f"{name}-{plot}.svg").write_text(drawing)
    return path
