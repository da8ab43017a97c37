"""Markers and folders divide the tests between the suites, and leave none out."""

from __future__ import annotations

import re
from itertools import chain
from pathlib import Path

import pytest

from support.suites import (
    CORE_FOLDER,
    MARKERS,
    PARTS,
    REAL_FOLDERS,
    SIMULATED_PATHS,
    SLOW_FOLDERS,
    TESTS,
    collecting_suites,
    has_tests_in_suite,
    suites_of,
)


def test_listed_paths_exist() -> None:
    """After a rename, a slow folder would join `make test` unnoticed."""
    listed = chain(SLOW_FOLDERS, [CORE_FOLDER], SIMULATED_PATHS, REAL_FOLDERS, *PARTS.values())
    assert [name for name in listed if not (TESTS / name).exists()] == []


@pytest.mark.parametrize("marker", [*MARKERS, "interpreter", "seeded"])
def test_every_test_runs_in_one_suite_and_in_one_part_of_ci(marker: str) -> None:
    """`conftest.py` checks that each of a test's suites also collects its file."""
    divisions = [
        {"quick", "slow"},
        {"quick-core", "quick-rest", "pages", "core", *PARTS},
    ]
    for file in TESTS.rglob("test_*.py"):
        suites = suites_of(file, [marker])
        assert suites & {"quick", "pages", "slow-rest", "interpreter"}, file
        for division in divisions:
            assert len(suites & division) == 1, file


@pytest.mark.parametrize(
    ("source", "expected"),
    [
        ("", {"quick"}),
        ("@MARK.slow", {"quick", "slow"}),
        ("pytestmark = MARK.slow", {"slow"}),
        ("pytestmark = [\n    MARK.interpreter,\n    MARK.slow,\n]", {"slow", "interpreter"}),
        ("pytestmark = MARK.slow\n\n@MARK.quick", {"quick", "slow"}),
    ],
)
def test_file_is_imported_only_by_its_suites(
    source: str, expected: set[str], tmp_path: Path
) -> None:
    file = tmp_path / "test_marked.py"
    file.write_text(source.replace("MARK", "pytest.mark"))
    assert collecting_suites.__wrapped__(file) & {"quick", "slow", "interpreter"} == expected


def test_no_quick_test_is_skipped_for_a_missing_package() -> None:
    """Such a test would run in no suite. `conftest.py` makes `importorskip` fail, too."""
    skip = re.compile(r"skipif\(\s*.*find_spec\(|(Import|ModuleNotFound)Error.*:\s+pytest\.skip")
    quick = [file for file in TESTS.rglob("test_*.py") if has_tests_in_suite(file, "quick")]
    assert [file for file in quick if skip.search(file.read_text())] == []


def test_quick_suite_covers_every_package() -> None:
    quick = [path for path in TESTS.rglob("test_*.py") if has_tests_in_suite(path, "quick")]
    folders = {
        str(folder.relative_to(TESTS))
        for path in quick
        for folder in path.parents[:2]
        if folder.is_relative_to(TESTS)
    }
    assert folders >= {"client", "cluster", "common", "node", "replication", "storage", "testing"}
    assert folders >= {
        "commands",
        "commands/backup",
        "commands/cli",
        "node/frames",
        "node/http",
        "node/kafka",
    }
    assert folders >= {
        "client/eventsourcing",
        "commands/history",
        "commands/ship",
        "node/http/ingest",
    }
