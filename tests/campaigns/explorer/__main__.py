"""Check every step of real Raft cores, in random schedules that are dense in elections."""

from __future__ import annotations

import argparse
import gc
import sys
import time
import traceback
from contextlib import nullcontext
from pathlib import Path

from .bugs import BUGS, Bug, planted
from .checks.exemptions import Exemption
from .checks.records import Violation
from .environment import controlled_environment
from .schedule import Outcome, format_schedule, format_shape, parse_schedule, replay
from .search import Search
from .shrinking import shrink

TOTALS = (
    *("runs", "elections", "commits", "reads", "crash", "change", "transfer", "install"),
    *("replace_disk", "force_recovery", "fenced ticks", "settle"),
    *("roll_back", "accused", "lose_last_file", "corrupt_last_write"),
)


def parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser("make explore", description=__doc__)
    parser.add_argument(
        "--minutes", type=float, default=5, help="CPU time for each seed and bug; by default 5"
    )
    parser.add_argument("--runs", type=int, help="stop after this many runs, if that is sooner")
    parser.add_argument(
        "--seed", "--seeds", dest="seeds", type=int, nargs="+", default=[1], metavar="SEED"
    )
    what = parser.add_mutually_exclusive_group()
    what.add_argument("--bug", metavar="NAME", help="plant this bug of bugs.toml")
    what.add_argument(
        "--bugs",
        nargs="*",
        metavar="NAME",
        help="plant each of these in turn, by default all, and list how soon each is noticed",
    )
    what.add_argument("--calibrate", action="store_true", help="--bugs with the calibration bugs")
    parser.add_argument(
        "--replay", type=Path, metavar="FILE", help="run a printed schedule, and show its messages"
    )
    options = parser.parse_args()
    for name in filter(None, [options.bug, *(options.bugs or ())]):
        if name not in BUGS:
            parser.error(f"expected a name from bugs.toml, got {name}")
    if options.minutes <= 0 or (options.runs is not None and options.runs <= 0):
        parser.error("expected positive values for --minutes and --runs")
    if options.replay is not None:
        try:
            options.replay = parse_schedule(options.replay.read_text())
        except (OSError, ValueError) as error:
            parser.error(f"cannot replay {options.replay}: {error}")
    if options.calibrate:
        options.bugs = [name for name, bug in BUGS.items() if bug.is_calibration]
    return options


def search_until_failure(search: Search, options: argparse.Namespace) -> tuple[Outcome, float]:
    """Return the outcome of the first run that fails, or else of the last, and the CPU seconds."""
    began = time.process_time()
    while True:
        outcome = search.run_once()
        taken_s = time.process_time() - began
        is_over = taken_s >= 60 * options.minutes or search.totals["runs"] == options.runs
        if outcome.violation is not None or is_over:
            return outcome, taken_s


def explore(options: argparse.Namespace) -> int:
    for seed in options.seeds:
        search = Search(seed)
        (schedule, violation), taken_s = search_until_failure(search, options)
        totals = ", ".join(f"{name} {search.totals[name]:,}" for name in TOTALS)
        print(f"seed {seed}, {taken_s:.1f} s of CPU time: {totals}", flush=True)
        for exemption in Exemption:
            print(f"  exempt {search.totals[exemption]:,} times: {exemption}")
        if violation is not None:
            print(f"FAILED in run {search.totals['runs']}: {violation}", flush=True)
            if violation.rule != "node hangs":
                schedule = shrink(schedule, violation.rule)
                violation = replay(schedule).violation
            print('\n# Save these lines, and run `make explore BENCH="--replay FILE"`.')
            print(format_schedule(schedule))
            print_violation(violation)
            return 1
    return 0


def print_violation(violation: Violation) -> None:
    print(f"# {violation}", flush=True)
    if violation.__cause__ is not None:
        traceback.print_exception(violation.__cause__)


def show_replay(options: argparse.Namespace) -> int:
    print(format_shape(options.replay.shape))
    violation = replay(options.replay, log=print).violation
    if violation is None:
        print("# no rule was broken")
        return 0
    print_violation(violation)
    return 1


def try_bugs(bugs: list[Bug], options: argparse.Namespace) -> int:
    """Print a row for each bug and seed. Fail if a bug is missed that has no explanation."""
    print("| bug | seed | CPU seconds | noticed as |\n|---|---:|---:|---|")
    failures = 0
    for bug in bugs:
        for seed in options.seeds:
            with planted(bug):
                (schedule, violation), taken_s = search_until_failure(Search(seed), options)
            if violation is None:
                result = f"not noticed: {bug.unnoticed}" if bug.unnoticed else "**missed**"
                failures += not bug.unnoticed
            elif (control := replay(schedule).violation) is not None:
                result = f"**fails without the bug too**: {control}"
                failures += 1
            else:
                result = violation.rule
            print(f"| {bug.name} | {seed} | {taken_s:.1f} | {result} |", flush=True)
    return 1 if failures else 0


def main() -> int:
    options = parse_options()
    gc.freeze()
    gc.set_threshold(50_000)
    with controlled_environment():
        if options.bugs is not None:
            return try_bugs([BUGS[name] for name in options.bugs or BUGS], options)
        with planted(BUGS[options.bug]) if options.bug else nullcontext():
            return explore(options) if options.replay is None else show_replay(options)


if __name__ == "__main__":
    sys.exit(main())
