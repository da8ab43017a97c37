"""Markdown formatting of results from several rounds, and writing of report files."""

from __future__ import annotations

import json
import math
import statistics
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory

BUILD = Path(__file__).resolve().parents[3] / "build"
RESULTS = BUILD / "benchmarks"


@contextmanager
def scratch(data: Path, name: str) -> Iterator[Path]:
    """Yield a new folder for nodes in `data`; it is removed at the end."""
    data.mkdir(parents=True, exist_ok=True)
    with TemporaryDirectory(prefix=f"{name}-", dir=data, ignore_cleanup_errors=True) as folder:
        yield Path(folder).resolve()


def table(headings: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    lines = [headings, ["---"] * len(headings), *rows]
    return "".join(f"| {' | '.join(cells)} |\n" for cells in lines)


def number(value: float) -> str:
    """Format a number with thousands separators and at least three significant digits."""
    if value == 0:
        return "0"
    digits = max(0, 2 - math.floor(math.log10(abs(value))))
    text = f"{value:,.{digits}f}"
    return text.rstrip("0").rstrip(".") if "." in text else text


def middle(values: Sequence[float]) -> str:
    """Format the median, with the minimum and maximum if there are several rounds."""
    if not values:
        return "-"
    median = number(statistics.median(values))
    if len(values) == 1:
        return median
    return f"{median} ({number(min(values))}–{number(max(values))})"


def described(description: Mapping[str, str]) -> str:
    return "; ".join(f"{name} {text}" for name, text in description.items())


def write(folder: Path, name: str, text: str, raw: object) -> Path:
    """Write the report as Markdown and JSON; return the Markdown file's path."""
    folder.mkdir(parents=True, exist_ok=True)
    path = folder / f"{name}.md"
    path.write_text(text)
    (folder / f"{name}.json").write_text(json.dumps(raw, indent=1) + "\n")
    return path
