"""Run the simulated tests of changed files with many schedules.

A failure shows a race in the product or in the test, and comes with the command that repeats it.
"""

import argparse
import subprocess
import sys
from pathlib import Path
from typing import Final

import pytest

from support.releases import BY_VERSION, NEWEST
from support.suites import TESTS, is_real_by_default

ROOT: Final = TESTS.parent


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


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="make schedules", description=__doc__)
    add = parser.add_argument
    add("targets", nargs="*", metavar="PATH[::TEST]", help="run these, not the changed files")
    add("--since", default=BY_VERSION[NEWEST].commit, help="a commit; default: the newest release")
    add("--schedules", type=int, default=20, help="schedules for each test; default: 20")
    add("--first", type=int, default=1, help="the first schedule; default: 1, since CI runs 0")
    add("--workers", type=int, default=2, help="number of parallel processes; default: 2")
    return parser.parse_args()


def main() -> int:
    options = parse_arguments()
    if sys.platform != "linux":
        raise SystemExit("tests are simulated only on Linux")
    targets = options.targets or [
        name for name in changed_files(options.since) if not is_real_by_default(ROOT / name)
    ]
    if not targets:
        print(f"No file with simulated tests has changed since {options.since}.")
        return 0
    command = [sys.executable, "-m", "pytest", "--quiet", "--tb=short", "-m", "not real"]
    command += [f"--schedule={options.first}", f"--schedules={options.schedules}"]
    command += [f"--numprocesses={options.workers}", "--dist=loadfile"]
    status = subprocess.run([*command, *targets], cwd=ROOT).returncode
    if status == pytest.ExitCode.NO_TESTS_COLLECTED and not options.targets:
        print("The changed files have only real tests.")
        return 0
    return status


if __name__ == "__main__":
    sys.exit(main())
