"""The lists that divide the tests between `make test` and `make test-slow` are current."""

from __future__ import annotations

import re
from itertools import chain

from support.suites import (
    COSTLY,
    INTERPRETER,
    PARTS,
    QUICK,
    QUICK_CORE,
    SLOW,
    TESTS,
    has_tests_in_suite,
    is_in_suite,
)


def exists(entry: str) -> bool:
    name, _, function = entry.partition("::")
    path = TESTS / name
    return path.exists() and (not function or f"def {function}(" in path.read_text())


def test_listed_paths_exist() -> None:
    """After a rename, a slow file would join `make test` unnoticed, or a quick one leave it."""
    listed = chain(SLOW, QUICK, COSTLY, QUICK_CORE, INTERPRETER, *PARTS.values())
    assert [entry for entry in listed if not exists(entry)] == []


def test_every_test_runs_in_one_suite_and_in_one_part_of_ci() -> None:
    divisions = [
        ("quick", "slow"),
        ("quick", "pages", "slow-rest"),
        ("quick-core", "quick-rest", "core", *PARTS),
    ]
    for file in TESTS.rglob("test_*.py"):
        functions = re.findall(r"def (test_\w+)", file.read_text())
        for division in divisions:
            collecting = [suite for suite in division if has_tests_in_suite(file, suite)]
            for function in functions:
                running = [suite for suite in collecting if is_in_suite(file, suite, function)]
                assert len(running) == 1, f"{file}::{function}"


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
