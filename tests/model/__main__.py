"""Run the model test with many seeds: `make model BENCH="--minutes 60"`."""

from __future__ import annotations

import argparse
import asyncio
import itertools
import re
import shutil
import sys
import tempfile
import time
import traceback
from collections import Counter
from pathlib import Path

import pytest

from .play import STEPS, play

STALL_S_MAX = 0.2


def main() -> int:
    parser = argparse.ArgumentParser(prog="make model", description=__doc__)
    parser.add_argument("--minutes", type=float, default=10, help="begin no run after this time")
    parser.add_argument("--seed", type=int, default=0, help="the first seed")
    parser.add_argument("--runs", type=int, help="the most runs to play")
    parser.add_argument("--steps", type=int, default=STEPS, help="operations in a run")
    parser.add_argument("--keep-going", action="store_true", help="continue after a difference")
    parser.add_argument("--verbose", action="store_true", help="print the steps of every run")
    options = parser.parse_args()
    began, counts, failed, stall_s, runs = time.monotonic(), Counter[str](), [], 0.0, 0
    for seed in itertools.islice(itertools.count(options.seed), options.runs):
        if time.monotonic() - began > options.minutes * 60 or (failed and not options.keep_going):
            break
        runs += 1
        folder = Path(tempfile.mkdtemp(prefix=f"cute-model-{seed}-"))
        try:
            run = asyncio.run(play(seed, folder, options.steps))
        except Exception, pytest.fail.Exception:
            print(f"seed {seed}: FAILED\n{traceback.format_exc()}", flush=True)
            failed.append(seed)
            continue
        details = run.log_lines(re.compile("event loop stalled")) + run.steps * options.verbose
        print(f"seed {seed}: ok, longest stall {run.stall_s * 1000:.0f} ms", *details, sep="\n  ")
        sys.stdout.flush()
        counts.update(run.counts)
        stall_s = max(stall_s, run.stall_s)
        shutil.rmtree(folder)
    print(*(f"{count:>9,} {name}" for name, count in sorted(counts.items())), sep="\n")
    print(f"{runs} runs in {(time.monotonic() - began) / 60:.1f} minutes; failed seeds: {failed}")
    print(f"longest stall of an event loop: {stall_s * 1000:.0f} ms of CPU time")
    return 1 if failed or stall_s > STALL_S_MAX else 0


if __name__ == "__main__":
    sys.exit(main())
