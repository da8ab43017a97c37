"""The pages of figures, and the command that writes their tables."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from benchmarks import figures as benchmark
from benchmarks.figures import (
    HEADLINES,
    ROOT,
    shown,
    with_blocks,
    with_headlines,
    with_machine,
    with_table,
)
from benchmarks.tools.trial import Trial


def test_figure_is_a_rounded_median_and_left_out_when_noisy() -> None:
    assert shown([471_234, 9_000, 480_000, 466_000, 475_000]) == "470,000"
    assert shown([0.0853]) == "0.085"
    assert shown([1, 1, 2, 5, 9]) == "–"


def test_run_replaces_only_the_marked_blocks() -> None:
    page = "a\n<!-- one -->\nold\n<!-- end -->\nb\n<!-- two -->\n<!-- end -->\n"
    assert with_blocks(page, {"one": "1\n", "two": "2\n"}) == (
        "a\n<!-- one -->\n\n1\n\n<!-- end -->\nb\n<!-- two -->\n\n2\n\n<!-- end -->\n"
    )


def test_table_names_its_machine_only_if_that_is_not_the_pages() -> None:
    page = "".join(f"<!-- {name} -->\n<!-- end -->\n" for name in ("machine", "a", "b"))
    page = with_machine(page, "2 cores", 0.2)
    page = with_table(page, "a", "| 1 |\n", "Monday", "2 cores")
    page = with_table(page, "b", "| 2 |\n", "Friday", "8 cores")
    assert re.findall("Measured on (.*)", page) == ["Monday.", "Friday: 8 cores."]
    page = with_machine(page, "8 cores", 0.1)
    assert re.findall("Measured on (.*)", page) == ["Monday: 2 cores.", "Friday."]


def test_a_table_is_published_on_the_page_that_has_it() -> None:
    assert benchmark.page_of("deployed").name == "figures.md"
    assert benchmark.page_of("failover").name == "RESULTS.md"


def test_readme_repeats_the_headline_figures_of_the_page() -> None:
    page, readme = benchmark.page_of("peers").read_text(), (ROOT / "README.md").read_text()
    figures = {row: re.findall(rf"\| {re.escape(row)} \| (\S+) ", page)[0] for row in HEADLINES}
    assert with_headlines(readme, figures) == readme


async def test_run_for_the_page_stops_before_it_measures_if_a_client_is_missing(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    missing = {"nats by a Go client": "Go is not there"}
    monkeypatch.setattr(benchmark, "installed", lambda names: ({}, missing))
    monkeypatch.setattr(benchmark, "check_idle", lambda: None)
    monkeypatch.setattr(benchmark, "started", lambda *_: pytest.fail("a cluster was started"))
    with pytest.raises(SystemExit, match="nats by a Go client, Go is not there"):
        await benchmark.figures(Trial(tmp_path))
