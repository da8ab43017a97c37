"""Check `detectors.toml`: each test passes as it is, and fails once its bug is injected.

    python -m support.mutations.detectors [--quick] [PART OF A BUG'S NAME]...

`--quick` checks that all tests exist and run in CI, but runs only those without real nodes or
simulated clusters: they take milliseconds, and timing cannot change their results.
"""

from __future__ import annotations

import argparse
import inspect
import os
import sys
import tomllib
from pathlib import Path

import pytest

from support.mutations import every  # noqa: F401
from support.mutations.registry import MUTATIONS

ROOT = Path(__file__).parents[3]
TABLE = Path(__file__).with_suffix(".toml")
SEARCH = "tests/testing/sim/engine/test_mutations.py::test_simulator_notices_the_injected_bug"
SIMULATED = "tests/testing/sim/"
"""Tests whose schedule changes with the product's code."""

DETECTORS: dict[str, str] = {
    bug: f"{file}::{test}"
    for file, tests in tomllib.loads(TABLE.read_text()).items()
    for bug, test in tests.items()
}
"""The ID of a test that fails with the bug, by the bug's name."""


def detector_of(bug: str) -> str:
    """Return the ID of the test in CI that fails if the product has `bug`."""
    return DETECTORS.get(bug, f"{SEARCH}[{bug}]")


class Check:
    """A pytest plugin that runs the detectors of `bugs`, instead of the usual loop."""

    def __init__(self, bugs: list[str], *, is_quick: bool) -> None:
        self._bugs = bugs
        self._is_quick = is_quick
        self._has_failed = False
        self.problems: list[str] = []

    @pytest.hookimpl(tryfirst=True)
    def pytest_runtestloop(self, session: pytest.Session) -> bool:
        items = {item.nodeid: item for item in session.items}
        chosen = {}
        for bug in self._bugs:
            item = items.get(detector_of(bug))
            if item is None:
                self._report(bug, "does not exist, or does not run in CI")
            elif bug in DETECTORS and (_is_quick(item) or not self._is_quick):
                chosen[bug] = item
        broken = [item for item in dict.fromkeys(chosen.values()) if self._fails(item)]
        for bug, item in chosen.items():
            with pytest.MonkeyPatch.context() as patch:
                MUTATIONS[bug].break_it(patch)
                if item in broken:
                    self._report(bug, "fails without the bug")
                elif not self._fails(item):
                    self._report(bug, "passes with the bug")
        session.testsfailed = len(self.problems)
        return True

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        self._has_failed |= report.failed and report.when != "teardown"

    def _fails(self, item: pytest.Item) -> bool:
        self._has_failed = False
        item.ihook.pytest_runtest_protocol(item=item, nextitem=None)
        return self._has_failed

    def _report(self, bug: str, problem: str) -> None:
        self.problems.append(f'{TABLE.name}, "{bug}": {detector_of(bug)} {problem}')


def _is_quick(item: pytest.Function) -> bool:
    return not (inspect.iscoroutinefunction(item.function) or item.nodeid.startswith(SIMULATED))


def main() -> int:
    parser = argparse.ArgumentParser(usage=__doc__)
    parser.add_argument("--quick", action="store_true")
    parser.add_argument("names", nargs="*", default=[""])
    options = parser.parse_args()
    bugs = [bug for bug in MUTATIONS if any(name in bug for name in options.names)]
    if not bugs:
        parser.error("no bug has such a name")
    files = sorted({detector_of(bug).partition("::")[0] for bug in bugs})
    check = Check(bugs, is_quick=options.quick)
    os.chdir(ROOT)
    for variable in ("TEST_ALL", "TEST_SEED", "PYTEST_ADDOPTS"):
        os.environ.pop(variable, None)  # the table is about the tests and inputs of CI
    # What a failed test leaves open must not fail the next, which would count as a detection.
    isolation = ["-p", "no:unraisableexception", "-p", "no:threadexception"]
    quiet = ["-q", "--assert=plain", "--tb=native", "--no-summary", "-p", "no:cacheprovider"]
    # The bugs are patched into this interpreter, so the tests must run here.
    code = pytest.main([*files, "--real", *isolation, *quiet], plugins=[check])
    summary = f"{len(bugs)} bugs, {len(check.problems)} problems; failures with a bug are expected"
    sys.stdout.write("\n".join([*check.problems, summary, ""]))
    return code


if __name__ == "__main__":
    sys.exit(main())
