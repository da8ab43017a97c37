"""Markdown formatting of results from several rounds, and writing of report files."""

from __future__ import annotations

import argparse
import json
import statistics
import sys
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import asdict, replace
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import TypeVar

from benchmarks.tools.svg import number

BUILD = Path(__file__).resolve().parents[3] / "build"
RESULTS = BUILD / "benchmarks"
Plan = TypeVar("Plan")


def add_folders(parser: argparse.ArgumentParser) -> None:
    """Add the options for the nodes' data folder and the report's folder."""
    parser.add_argument("--data", type=Path, default=BUILD, help="where nodes write")
    parser.add_argument("--results", type=Path, default=RESULTS, help="where the report goes")


def add_option(parser: argparse.ArgumentParser, name: str, default: float | str) -> None:
    """Add an option that takes values of its default's type."""
    flag = f"--{name.replace('_', '-')}"
    parser.add_argument(flag, type=type(default), default=default, help="default: %(default)r")


def parse_with_plan(
    parser: argparse.ArgumentParser, full: Plan, quick: Plan
) -> tuple[argparse.Namespace, Plan]:
    """Parse the command line, which may have `--quick` and an option for each field of the plan."""
    plan = quick if "--quick" in sys.argv else full
    parser.add_argument("--quick", action="store_true", help="little of all, to see that it works")
    add_folders(parser)
    for name, default in asdict(plan).items():
        add_option(parser, name, default)
    arguments = parser.parse_args()
    return arguments, replace(plan, **{name: getattr(arguments, name) for name in asdict(plan)})


@contextmanager
def scratch(data: Path, name: str) -> Iterator[Path]:
    """Yield a new folder for nodes in `data`; it is removed at the end."""
    data.mkdir(parents=True, exist_ok=True)
    with TemporaryDirectory(prefix=f"{name}-", dir=data, ignore_cleanup_errors=True) as folder:
        yield Path(folder).resolve()


def table(headings: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    lines = [headings, ["---"] * len(headings), *rows]
    return "".join(f"| {' | '.join(cells)} |\n" for cells in lines)


def middle(values: Sequence[float]) -> str:
    """Format the median, with the minimum and maximum if there are several rounds."""
    if not values:
        return "-"
    median = number(statistics.median(values))
    if len(values) == 1:
        return median
    return f"{median} ({number(min(values))}–{number(max(values))})"


def ratio(ours: Sequence[float], theirs: Sequence[float]) -> float | None:
    """Return the median ratio of pairs of values that were measured back to back."""
    pairs = [a / b for a, b in zip(ours, theirs, strict=False) if b]
    return statistics.median(pairs) if pairs else None


def how_run(module: str, busy: float) -> str:
    """Return the report's sentence that names the command and how busy the CPUs were before it."""
    command = " ".join([f"benchmarks.{module}", *sys.argv[1:]])
    return f"`{command}`; {100 * busy:.0f} % of the processors were busy before it began."


def described(description: Mapping[str, str]) -> str:
    return "; ".join(f"{name} {text}" for name, text in description.items())


def machine_table(description: Mapping[str, str], limits: Mapping[str, float]) -> str:
    rows = [[name, number(figure)] for name, figure in limits.items()]
    return f"{described(description)}.\n\n{table(['what the machine can do at best', ''], rows)}"


def write(folder: Path, name: str, text: str, raw: object, plots: Mapping[str, str]) -> Path:
    """Write the report as Markdown, JSON and one SVG per plot; return the Markdown file's path."""
    folder.mkdir(parents=True, exist_ok=True)
    shown = "".join(f"\n![{plot}]({name}-{plot}.svg)\n" for plot in plots)
    path = folder / f"{name}.md"
    path.write_text(text + shown)
    (folder / f"{name}.json").write_text(json.dumps(raw, indent=1) + "\n")
    for plot, drawing in plots.items():
        (folder / f"{name}-{plot}.svg").write_text(drawing)
    return path
