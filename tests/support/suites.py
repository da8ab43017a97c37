"""Which tests `make test-core`, `make test` and `make test-slow` run; the parts of CI.

A test names its suite with one of `MARKERS`. Its own marker overrides its file's `pytestmark`,
which overrides its folder's default. The option `--suite` selects a suite; without it, pytest runs
all tests of the given paths. Paths here start at `tests/`.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from functools import cache
from pathlib import Path
from typing import Final

TESTS: Final = Path(__file__).parents[1]
MARKERS: Final = {
    "quick_core": "runs in `make test-core` and `make test`, with only the extra `test-core`",
    "quick": "runs in `make test`, with only the extra `test`",
    "pages": "a check of pages or names in `make test-slow`, which CI runs first",
    "slow": "runs in `make test-slow`",
}
SLOW_FOLDERS: Final = (
    "model/",
    "cluster/",
    "node/ui/",
    "campaigns/hosts/",
    "campaigns/kafka/",
    "campaigns/takeover/",
    "testing/sim/",
    "faults/",
    "platforms/",
    "examples/",
    "deploy/",
    "commands/cli/live/",
    "node/requests/reads/",
    "client/eventsourcing/",
    "fuzz/",
    "benchmarks/",
)
"""Folders whose default is `slow`."""
CORE_FOLDER: Final = "replication/raft/"
"""The folder whose default is `quick_core`. That of all remaining folders is `quick`."""
SIMULATED_PATHS: Final = (
    "client/",
    "commands/",
    "node/",
    "replication/",
    "examples/test_starts.py",
    "simulation_samples.py",
)
"""Paths whose tests run on the simulated operating system, unless they are marked `real`."""
REAL_FOLDERS: Final = ("client/eventsourcing/", "node/ui/", CORE_FOLDER)
"""The exceptions among their subfolders. Two start processes, and Raft's has a clock of its own."""
FIRST: Final = ("test_released_examples.py", *SLOW_FOLDERS, "test_", "testing/")
"""Paths that run first, in this order, so that no long file starts last and delays a run."""
PARTS: Final = {
    "surroundings": (
        "benchmarks/",
        "campaigns/hosts/",
        "deploy/",
        "examples/",
        "node/ui/",
        "platforms/",
        "test_released_examples.py",
    ),
    "lowest": ("test_lowest_versions.py",),
}
"""The parts into which CI divides the tests marked `slow`; the part `core` has the others."""
QUICK_SUITES: Final = ("quick", "quick-core", "quick-rest")
"""The quick suite and its two parts, which run without the extra `dev`."""
SUITES: Final = (*QUICK_SUITES, "slow", "pages", "slow-rest", "both", "interpreter", "core", *PARTS)
"""A whole run of CI consists of `quick`, `pages`, `slow-rest` and `interpreter`."""

_MARKER: Final = re.compile(r"pytest\.mark\.(\w+)")
_PYTESTMARK: Final = re.compile(r"^pytestmark = .*(?:\n .*)*", re.MULTILINE)


def suites_of(file: Path, markers: Sequence[str]) -> set[str]:
    """Return the suites of a test that has these markers, the closest first."""
    name = _name(file)
    suites = {"both", "interpreter"} if "interpreter" in markers else {"both"}
    match next((marker for marker in markers if marker in MARKERS), _default_marker(name)):
        case "quick_core":
            return suites | {"quick", "quick-core"}
        case "quick":
            return suites | {"quick", "quick-rest"}
        case "pages":
            return suites | {"slow", "pages"}
        case _:
            part = next((part for part, paths in PARTS.items() if name.startswith(paths)), "core")
            return suites | {"slow", "slow-rest", part}


@cache
def collecting_suites(file: Path) -> set[str]:
    """Return the suites that import a file, by the markers in its text.

    The other suites save the time, and may lack the packages that the file needs.
    """
    source = file.read_text(encoding="utf-8")
    file_markers = _MARKER.findall("".join(_PYTESTMARK.findall(source)))
    suites = suites_of(file, file_markers)
    for marker in set(_MARKER.findall(source)):
        suites |= suites_of(file, [marker, *file_markers])
    return suites


def has_tests_in_suite(path: Path, suite: str) -> bool:
    """Return whether to collect a file or folder."""
    if suite == "both":
        return True
    if path.is_dir():
        return any(suite in collecting_suites(file) for file in path.rglob("test_*.py"))
    return path.match("test_*.py") and suite in collecting_suites(path)


def is_real_by_default(file: Path) -> bool:
    """Return whether a file's tests run on the real operating system even without a marker."""
    name = _name(file)
    return not name.startswith(SIMULATED_PATHS) or name.startswith(REAL_FOLDERS)


def rank_of(file: Path) -> int:
    """Return the file's position in a run; files of equal rank run in the order of their paths."""
    name = _name(file)
    return next((rank for rank, path in enumerate(FIRST) if name.startswith(path)), len(FIRST))


def _default_marker(name: str) -> str:
    if name.startswith(SLOW_FOLDERS):
        return "slow"
    return "quick_core" if name.startswith(CORE_FOLDER) else "quick"


def _name(file: Path) -> str:
    return str(file).removeprefix(f"{TESTS}/")
