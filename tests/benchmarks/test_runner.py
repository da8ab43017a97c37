"""The table of loads fits the loads and the Makefile, and a report says what was noted."""

from __future__ import annotations

import re
import shlex
from pathlib import Path

import pytest

from benchmarks.__main__ import LOADS, function_of, main, parser_of
from benchmarks.tools.trial import Trial

ROOT = Path(__file__).parents[2]


@pytest.mark.parametrize("name", LOADS)
def test_a_load_takes_its_quick_options_and_has_a_target_and_a_row(name: str) -> None:
    paths = ["somewhere"] if name in ("builds", "copies", "kafka-speed") else []
    parser_of(name, function_of(name)).parse_args([*shlex.split(LOADS[name].quick), *paths])
    assert re.search(rf"^(LOADS .* |bench-|){name}\b", (ROOT / "Makefile").read_text(), re.M)
    assert re.search(
        rf"^\| `(bench-)?{name}`", (ROOT / "tests/benchmarks/README.md").read_text(), re.M
    )


def test_a_load_writes_its_report_and_leaves_no_data(tmp_path: Path) -> None:
    folders = ("--data", str(tmp_path / "data"), "--results", str(tmp_path))
    assert main(["neighbour", "--quick", "--mib", "1", *folders]) == 0
    assert "`mib=1`, `rate=20.0`" in (tmp_path / "neighbour.md").read_text()
    assert not [*(tmp_path / "data").iterdir()]


def test_rounds_become_medians_and_ratios_in_a_table_for_each_set_of_columns() -> None:
    trial = Trial(Path())
    for plain, tls in ((100, 50), (10, 5), (40, 20)):
        trial.note("plain", {"rate": plain})
        trial.note("TLS", {"rate": tls})
    trial.note("memory", 7)
    trial.compare("TLS", "plain")
    trial.expect(True, "never said")
    assert not trial.has_failed
    trial.expect(False, "it grew")
    assert trial.has_failed
    rates, single, *_, remark = trial.text().split("\n\n")
    assert rates.endswith("| plain | 40 (10–100) |\n| TLS | 20 (5–50), **0.50 ×** (0.50–0.50) |")
    assert single.endswith("| memory | 7 |")
    assert remark == "**Failed: it grew.**\n"
