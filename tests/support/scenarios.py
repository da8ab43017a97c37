"""Helpers that run scenarios for `cute sim --app` from tests."""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence
from contextlib import closing
from pathlib import Path

from cute_logger.testing.sim.campaign import play_seeds
from cute_logger.testing.sim.plan import USUAL_FAULTS, Outcome, Plan, Verdict

DOCS = Path(__file__).parents[2] / "docs"
GUIDE = (DOCS / "simulation.md").read_text()
EXAMPLES = {
    "sim_shop.py": "charged twice",
    "sim_workers.py": "in line 48 returned False",
    "sim_count.py": "counted of",
}
"""Text that each example's failure message contains."""


def blocks(text: str, language: str) -> list[str]:
    return re.findall(rf"^```{language}\n(.*?)^```$", text, re.MULTILINE | re.DOTALL)


def write_examples(folder: Path, *, cured: bool) -> None:
    for program in blocks(GUIDE, "python"):
        text = program
        for cure in blocks(GUIDE, "diff") if cured else ():
            lines = cure.splitlines(keepends=True)
            old, new = ("".join(each[1:] for each in lines if each[0] != no) for no in "+-")
            text = text.replace(old, new)
        (folder / program.split()[1]).write_text(text)


def play(
    scenario: Path, seeds: Iterable[int], faults: Sequence[str] = USUAL_FAULTS, seconds: float = 15
) -> list[Outcome]:
    """Return the outcomes of the seeds, up to and including the first that does not pass."""
    outcomes = []
    with closing(play_seeds(Plan(str(scenario), list(faults), seconds), seeds, 1)) as each:
        for outcome in each:
            outcomes.append(outcome)
            if outcome.verdict is not Verdict.PASS:
                break
    return outcomes


def play_cases(scenario: Path, names: Sequence[str]) -> dict[str, Outcome]:
    """Run a scenario that picks its case by the seed, without faults; return outcomes by name."""
    outcomes = play_seeds(Plan(str(scenario), [], 1.0), range(len(names)), 1)
    return dict(zip(names, outcomes, strict=True))


def said(outcome: Outcome, who: str) -> list[str]:
    """Return the messages that `who` has in the run's history, without their time and name."""
    lines = [line.split(maxsplit=2) for line in outcome.history]
    return [line[-1] for line in lines if line[1] == who]


def assert_pass(outcomes: Sequence[Outcome]) -> None:
    last = outcomes[-1]
    assert last.verdict is Verdict.PASS, "\n".join(
        [*last.history[-80:], f"seed {last.seed}: {last.reason}"]
    )
