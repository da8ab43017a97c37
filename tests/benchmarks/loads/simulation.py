"""Run many seeds of `cute sim --app` on the examples in docs/simulation.md."""

from __future__ import annotations

import os
import time

from benchmarks.tools.trial import Trial
from cute_logger.testing.sim.campaign import play_seeds
from cute_logger.testing.sim.plan import USUAL_FAULTS, Plan, Verdict
from support.scenarios import EXAMPLES, write_examples

FOUND_WITHIN = 30


def simulation(trial: Trial, seeds: int = 300, again: int = 20, only: str = "") -> None:
    """Simulate each example of the guide, with its bug and with the fix, on all cores.

    The bug must be found within 30 seeds, and the fixed version must pass all of them. The first
    `again` seeds are rerun in other processes, and must give the same traces.
    """
    jobs = os.cpu_count() or 1
    for cured in (False, True):
        write_examples(trial.folder, cured=cured)
        for name in (each for each in EXAMPLES if only in each):
            row = f"{name}, {'cured' if cured else 'faulty'}"
            plan, began = (
                Plan(str(trial.folder.resolve() / name), USUAL_FAULTS, 15),
                time.monotonic(),
            )
            outcomes = list(play_seeds(plan, range(seeds), jobs))
            figures = {"seeds a minute": 60 * seeds / (time.monotonic() - began)}
            failed = [each for each in outcomes if each.verdict is not Verdict.PASS]
            figures["failed"] = len(failed)
            if failed:
                figures["first failing seed"] = failed[0].seed
            trial.note(row, figures)
            for each in failed:
                is_expected = not cured and EXAMPLES[name] in each.reason
                trial.expect(is_expected, f"{row}, seed {each.seed}: {each.reason}")
            if not cured and seeds >= FOUND_WITHIN:
                is_soon = bool(failed) and failed[0].seed < FOUND_WITHIN
                trial.expect(is_soon, f"{row} passes {FOUND_WITHIN} seeds")
            for second in play_seeds(plan, range(min(again, seeds)), jobs):
                is_same = second.trace == outcomes[second.seed].trace
                trial.expect(is_same, f"{row}, seed {second.seed} went two ways")
