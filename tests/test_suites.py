"""The lists that divide the tests between `make test` and `make test-slow` are current."""

from __future__ import annotations

from itertools import chain

from support.suites import INTERPRETER, PARTS, QUICK, SLOW, TESTS, suite_of


def test_listed_paths_exist() -> None:
    """After a rename, a slow file would join `make test` unnoticed, or a quick one leave it."""
    listed = chain(SLOW, QUICK, INTERPRETER, *PARTS.values())
    assert [path for path in listed if not (TESTS / path).exists()] == []


def test_quick_suite_covers_every_package() -> None:
    quick = [path for path in TESTS.rglob("test_*.py") if suite_of(path) == "quick"]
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
    assert folders >= {"commands/history", "node/http/ingest"}
