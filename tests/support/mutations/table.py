"""Run every deliberate bug, and print how it was detected: `make mutations`."""

from __future__ import annotations

import importlib.util
import sys
from collections.abc import Iterator
from pathlib import Path
from types import ModuleType

from support import raft_rules
from support.mutations import every  # noqa: F401
from support.mutations.detectors import detector_of
from support.mutations.registry import MUTATIONS, SEEDS, Mutation, play

TESTS = Path(__file__).parents[2]
RAFT_RULES = TESTS / "replication/raft"
SNAPSHOT_RULES = TESTS / "testing/sim/engine/test_snapshot_rules.py"
HEAD = """\
# Deliberate bugs

Each bug is injected into the product's code. The simulator detects those of the first table: it
runs the mode's seeds from 0 on until one violates a guarantee. That seed must pass without the bug.
The last column names a test that fails if the product has the bug. The second table has the rules
whose tests inject a bug of their own.
"""


def main() -> int:
    _say(HEAD)
    _say("| what is broken | where | mode | seeds | first reported as | test in CI |")
    _say("|---|---|---|---:|---|---|")
    missed = 0
    for mutation in MUTATIONS.values():
        missed += not _print_row(mutation)
    _say("\n| rule | broken by | test |\n|---|---|---|")
    for row in _directed():
        _say(row)
    return 1 if missed else 0


def _say(text: str) -> None:
    sys.stdout.write(f"{text}\n")
    sys.stdout.flush()


def _print_row(mutation: Mutation) -> bool:
    noticed = play(mutation)
    found = f"{noticed.seeds} | {noticed.kind}" if noticed else f"> {SEEDS} | **missed**"
    row = f"| {mutation.name} | `{mutation.breaks}` | {mutation.mode_name} | {found} |"
    _say(f"{row} `{detector_of(mutation.name)}` |")
    return noticed is not None


def _directed() -> Iterator[str]:
    for path in sorted(RAFT_RULES.glob("test_*.py")):
        _load(path)
    for rule, bug in (*raft_rules.RULES, *_load(SNAPSHOT_RULES).RULES):
        file = Path(rule.__code__.co_filename).relative_to(TESTS.parent)
        yield f"| {_words(rule.__name__)} | {_words(bug.__name__)} | `{file}` |"


def _words(name: str) -> str:
    return name.removeprefix("test_").strip("_").replace("_", " ")


def _load(path: Path) -> ModuleType:
    spec = importlib.util.spec_from_file_location(path.stem, path)
    assert spec is not None
    assert spec.loader is not None
    module = importlib.util.module_from_spec(spec)
    sys.modules[path.stem] = module
    spec.loader.exec_module(module)
    return module


if __name__ == "__main__":
    sys.exit(main())
