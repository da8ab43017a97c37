"""`cute sim --app`: runs a scenario's seeds, and prints the results."""

from __future__ import annotations

import sys
from contextlib import closing
from dataclasses import dataclass, field
from typing import Final

import xxhash

from ...commands.cli.shared.output import print_json
from .campaign import play_seeds, rerun_to_confirm
from .plan import Outcome, Plan, Verdict
from .progress import Progress

LINES_SHOWN: Final = 200
"""Number of final lines of a failed seed's history that are printed without `--history`."""
EXIT_CODES: Final = {Verdict.PASS: 0, Verdict.FAIL: 1, Verdict.VACUOUS: 1, Verdict.ERROR: 2}


@dataclass(slots=True)
class Tally:
    seeds: int = 0
    faults: int = 0
    records: int = 0
    virtual_s: float = 0.0
    failed: list[int] = field(default_factory=list)
    warnings: list[str] = field(default_factory=list)
    """The warnings of the first seed that had any."""
    have_all_missed_faults: bool = True
    traces: xxhash.xxh3_64 = field(default_factory=xxhash.xxh3_64)

    def add(self, outcome: Outcome) -> None:
        self.seeds += 1
        self.faults += outcome.faults
        self.records += outcome.records
        self.virtual_s += outcome.virtual_s
        self.warnings = self.warnings or outcome.warnings
        self.have_all_missed_faults &= outcome.has_missed_faults
        self.traces.update(outcome.trace.encode())
        if outcome.verdict is not Verdict.PASS:
            self.failed.append(outcome.seed)


def run_seeds(
    plan: Plan, seeds: range, jobs: int, progress: Progress, *, keeps_going: bool
) -> tuple[Tally, Outcome]:
    """Run the seeds; return their totals, and the outcome to display.

    That outcome is of the first seed that did not pass, or of the first seed if all passed. The
    seed is rerun to check determinism, unless it is the only seed and has passed.
    """
    tally = Tally()
    shown = None
    with closing(play_seeds(plan, seeds, min(jobs, len(seeds)))) as outcomes:
        for outcome in outcomes:
            tally.add(outcome)
            progress.add(outcome.seed, has_failed=outcome.verdict is not Verdict.PASS)
            if shown is None or tally.failed == [outcome.seed]:
                shown = outcome
            if outcome.verdict is Verdict.ERROR:
                return tally, outcome
            if tally.failed and not keeps_going:
                break
    assert shown is not None
    if tally.have_all_missed_faults and len(seeds) > 1 and not tally.failed:
        tally.warnings.append(
            "in no seed did a program act after a fault: spread the work over the first"
            f" {plan.seconds:g} s, for example with time.sleep"
        )
    return tally, rerun_to_confirm(plan, shown) if tally.failed or len(seeds) > 1 else shown


def report(tally: Tally, shown: Outcome, again: str, *, history: bool, as_json: bool) -> int:
    """Print the result and return the exit code.

    `again` is the command line that reproduces the run, without `--seed`.
    """
    has_passed = shown.verdict is Verdict.PASS
    again = f"{again} --seed {shown.seed} --history"
    lines = shown.history if history else [] if has_passed else shown.history[-LINES_SHOWN:]
    for warning in tally.warnings:
        print(f"warning: {warning}", file=sys.stderr)
    if as_json:
        print_json(
            {
                "verdict": shown.verdict,
                "seeds": tally.seeds,
                "failed": tally.failed,
                "faults": tally.faults,
                "records": tally.records,
                "trace": tally.traces.hexdigest(),
                "reason": shown.reason or None,
                "history": lines,
                "again": None if has_passed else again,
            }
        )
        return EXIT_CODES[shown.verdict]
    if 0 < len(lines) < len(shown.history):
        print(f"({len(shown.history) - len(lines):,} earlier lines: see --history)")
    if lines:
        print("\n".join(lines), end="\n\n")
    print(
        f"{tally.seeds:,} {'seed' if tally.seeds == 1 else 'seeds'}, {len(tally.failed):,} failed: "
        f"{tally.faults:,} faults, {tally.records:,} records, {tally.virtual_s:,.0f} virtual s, "
        f"trace {tally.traces.hexdigest()}"
    )
    print(
        "PASS" if has_passed else f"{shown.verdict} in seed {shown.seed}: {shown.reason}\n{again}"
    )
    return EXIT_CODES[shown.verdict]
