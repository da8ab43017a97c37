"""Run changed test files with stalls of their processes, and with followers that lag.

A failure shows a test that would fail rarely on a busy machine, or a fault of the product. Where a
stall lands depends on the machine, so a pass is no proof.
"""

from __future__ import annotations

import argparse
import os
import signal
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from queue import SimpleQueue
from typing import Final

import pytest

from support.ports import SHARES
from support.releases import BY_VERSION, NEWEST
from support.suites import TESTS

from .stalls import interrupted, run_pytest

ROOT: Final = TESTS.parent
LAG_SITE: Final = Path(__file__).parent / "lag"
WITHOUT_LAG: Final = ("common", "replication", "storage", "testing/sim")
"""Folders whose tests have no followers, or deliver their messages themselves."""
PASSED: Final = (pytest.ExitCode.OK, pytest.ExitCode.NO_TESTS_COLLECTED)


def changed_files(commit: str, root: Path = ROOT) -> list[str]:
    """Return the test files that were added or changed since `commit`, committed or not."""

    def git(*words: str) -> list[str]:
        command = ["git", *words, "--", ":(glob)tests/**/test_*.py"]
        done = subprocess.run(command, cwd=root, capture_output=True, text=True)
        if done.returncode:
            raise SystemExit(f"cannot list the changes since {commit}: {done.stderr.strip()}")
        return done.stdout.splitlines()

    changed = git("diff", "--name-only", "--diff-filter=d", commit)
    return sorted(changed + git("ls-files", "--others", "--exclude-standard"))


def can_lag(target: str) -> bool:
    """Return whether followers may lag in these tests. The lag would defeat `hold_back`."""
    path = Path(target.partition("::")[0]).resolve()
    if any(path.is_relative_to(TESTS / folder) for folder in WITHOUT_LAG):
        return False
    return ".hold_back(" not in path.read_text()


def lag_variables(lag_s: float) -> dict[str, str]:
    """Return the environment in which every node learns of commits `lag_s` late."""
    paths = filter(None, [str(LAG_SITE), os.environ.get("PYTHONPATH")])
    return {"TEST_LAG_S": str(lag_s), "PYTHONPATH": os.pathsep.join(paths)}


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="make stress", description=__doc__)
    add = parser.add_argument
    add("targets", nargs="*", metavar="FILE[::TEST]", help="run these, not the changed files")
    add("--since", default=BY_VERSION[NEWEST].commit, help="a commit; default: the newest release")
    add("--stall-s", type=float, default=2.0, help="default: 2, below the tests' election timeout")
    add("--lag-s", type=float, default=0.3, help="default: 0.3")
    add("--seed", type=int, default=0, help="selects the moments of the stalls")
    add("--jobs", type=int, default=4, choices=range(1, SHARES + 1), help="files that run at once")
    options = parser.parse_args()
    for target in options.targets:
        if not Path(target.partition("::")[0]).is_file():
            parser.error(f"expected a test file, got {target}")
    return options


def main() -> int:
    options = parse_arguments()
    targets = options.targets or changed_files(options.since)
    runs = [(target, "stalls") for target in targets if options.stall_s]
    runs += [(target, "lag") for target in targets if options.lag_s and can_lag(target)]
    port_ranges: SimpleQueue[int] = SimpleQueue()
    for number in range(options.jobs):
        port_ranges.put(number)

    def passes(run: tuple[str, str]) -> bool:
        target, fault = run
        port_range = port_ranges.get()
        variables = {"TEST_PORT_RANGE": str(port_range)}
        if fault == "lag":
            variables |= lag_variables(options.lag_s)
        stall_s = options.stall_s if fault == "stalls" else 0
        try:
            code, output = run_pytest([target], variables, stall_s=stall_s, seed=options.seed)
        finally:
            port_ranges.put(port_range)
        summary = output.strip().rpartition("\n")[2]
        print(f"{target} with {fault}: {summary if code in PASSED else output}", flush=True)
        return code in PASSED

    signal.signal(signal.SIGTERM, signal.default_int_handler)  # leave no process stopped
    pool = ThreadPoolExecutor(options.jobs)
    try:
        results = [*pool.map(passes, runs)]
    finally:
        interrupted.set()
        pool.shutdown(cancel_futures=True)
    failed = [run for run, has_passed in zip(runs, results, strict=True) if not has_passed]
    for target, fault in failed:
        print(f"FAILED with {fault}: {target}")
    print(f"{len(failed)} of {len(runs)} runs failed")
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main())
