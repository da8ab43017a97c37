"""Simulate services whose jobs hang, crash and fail, and check that every job ends in time."""

from __future__ import annotations

import argparse
import sys
from contextlib import closing

from cute_logger.testing.sim.campaign import play_seeds
from cute_logger.testing.sim.plan import Plan, Verdict
from support.suites import TESTS

SCENARIO = TESTS / "testing/sim/every_job_ends.py"


def main() -> int:
    parser = argparse.ArgumentParser("make job-endings", description=__doc__)
    parser.add_argument("--first", type=int, default=0, help="the first seed")
    parser.add_argument("--seeds", type=int, default=300, help="number of seeds")
    parser.add_argument("--workers", type=int, default=1, help="number of parallel processes")
    options = parser.parse_args()
    if options.first < 0 or min(options.seeds, options.workers) < 1:
        parser.error("expected --first of at least 0, and --seeds and --workers of at least 1")
    seeds, failed = range(options.first, options.first + options.seeds), []
    with closing(play_seeds(Plan(str(SCENARIO), [], 1.0), seeds, options.workers)) as outcomes:
        for outcome in outcomes:
            size = f"{outcome.records} records in {outcome.virtual_s:.0f} virtual s"
            line = f"seed {outcome.seed}: {outcome.verdict}, {size}. {outcome.reason}"
            print(line.rstrip(), flush=True)
            if outcome.verdict is not Verdict.PASS:
                failed.append(outcome.seed)
    print(f"{len(failed)} of {len(seeds)} seeds failed")
    for seed in failed:
        print(f"    cute sim --app {SCENARIO} --faults none --for 1s --seed {seed} --history")
    return int(bool(failed))


if __name__ == "__main__":
    sys.exit(main())
