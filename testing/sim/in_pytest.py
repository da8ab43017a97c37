"""Runs a scenario as a pytest test, for the fixture `cute_sim`."""

from __future__ import annotations

import os
import shlex
from collections.abc import Callable
from importlib.util import find_spec
from pathlib import Path

import pytest

from .app_seeds import LINES_SHOWN, run_seeds
from .plan import PERIOD_S, PERIOD_S_MAX, Plan, Verdict, parse_faults
from .progress import report_progress


def run_scenario(
    folder: Path,
    report_doubts: Callable[[list[str]], None],
    scenario: str | os.PathLike[str],
    *,
    seeds: int = 20,
    first: int = 0,
    faults: str = "recommended",
    seconds: int = PERIOD_S,
    jobs: int = 1,
) -> None:
    """Fail the running test unless all seeds pass. `scenario` is relative to `folder`."""
    numbers = {"seeds": (seeds, 1), "first": (first, 0), "seconds": (seconds, 1), "jobs": (jobs, 1)}
    for name, (value, least) in numbers.items():
        if not isinstance(value, int) or value < least:
            raise ValueError(f"{name}: expected an integer of at least {least}, got {value!r}")
    if seconds > PERIOD_S_MAX:
        raise ValueError(f"seconds: expected at most {PERIOD_S_MAX}, got {seconds}")
    if not isinstance(faults, str):
        raise TypeError(f"faults: expected names in one string, with commas, got {faults!r}")
    path = os.path.abspath(folder / scenario)
    if not os.path.isfile(path):
        raise FileNotFoundError(f"scenario not found: {path}")
    if find_spec("greenlet") is None:
        pytest.fail("missing greenlet: install the package with its sim extra", pytrace=False)

    plan = Plan(path, parse_faults(faults), float(seconds))
    with report_progress(seeds) as progress:
        tally, outcome = run_seeds(
            plan, range(first, first + seeds), jobs, progress, keeps_going=False
        )
    if outcome.verdict is not Verdict.PASS:
        command = shlex.join(["cute", "sim", "--app", path, "--faults", faults])
        lines = [
            f"{outcome.verdict} in seed {outcome.seed}: {outcome.reason}",
            *tally.warnings,
            *outcome.history[-LINES_SHOWN:],
            f"{command} --for {seconds}s --seed {outcome.seed} --history",
        ]
        pytest.fail("\n".join(lines), pytrace=False)
    report_doubts(tally.warnings)
