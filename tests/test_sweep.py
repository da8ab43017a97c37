"""The sweep of mechanical mutations, on a small module with incomplete tests."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

from campaigns.sweep.trials import CPU_MARGIN_S
from support.suites import TESTS

pytestmark = pytest.mark.slow

SOURCE = """\
class Base:
    def __init__(self):
        self.items = []

class Queue(Base):
    def __init__(self):
        super().__init__()

    def add(self, item):
        if item and len(self.items) < 2:
            self.items.append(item)

    def drain(self):
        while self.items:
            self.items.pop()

    def unused(self):
        self.items.clear()
"""
TEST = """\
from pathlib import Path
from queues import Queue

def test_queue():
    Path("litter").touch()
    queue = Queue()
    for item in (1, 2, 3):
        queue.add(item)
    assert queue.items == [1, 2]
    queue.drain()
"""
BETTER_TEST = """\
from queues import Queue

def test_empty_item():
    queue = Queue()
    queue.add(0)
    assert queue.items == {expected}
"""
SHARED_FIXTURE_TEST = """\
import time
import pytest
from queues import Queue

@pytest.fixture(scope="module")
def costly():
    end = time.process_time() + {cpu_s}
    while time.process_time() < end:
        pass

def test_first_user(costly):
    pass

def test_second_user(costly):
    Queue()
"""


def sweep(folder: Path, test: str, *options: str) -> subprocess.CompletedProcess[str]:
    (folder / "queues.py").write_text(SOURCE)
    (folder / "test_queues.py").write_text(test)
    command = [sys.executable, "-m", "campaigns.sweep", "queues.py", "--tests", "test_queues.py"]
    return subprocess.run(
        [*command, "--results", "results.jsonl", *options],
        cwd=folder,
        env=os.environ | {"PYTHONPATH": str(TESTS), "PYTHONDONTWRITEBYTECODE": "1"},
        capture_output=True,
        text=True,
    )


def test_sweep_lists_survivors_and_repeats_only_them(tmp_path: Path) -> None:
    first = sweep(tmp_path, TEST)
    assert first.returncode == 0, first.stdout + first.stderr
    assert [line for line in first.stdout.splitlines() if line.startswith("queues.py")] == [
        "queues.py:10:12: drop `item` from `and` (1 tests reach it)",
        "queues.py:18:9: remove `self.items.clear()` (0 tests reach it)",
    ]
    assert "5 of 7 mutants were noticed" in first.stdout
    rows = map(json.loads, (tmp_path / "results.jsonl").read_text().splitlines())
    failures = {row["mutant"]: row["failure"] for row in rows}
    assert failures["queues.py:15:13: remove `self.items.pop()`"] == "exceeded its CPU time"
    assert (tmp_path / "queues.py").read_text() == SOURCE
    assert not (tmp_path / "litter").exists()

    second = sweep(tmp_path, BETTER_TEST.format(expected=[]), "--survivors", "results.jsonl")
    assert "trying 2 mutants" in second.stdout
    assert "6 of 7 mutants were noticed" in second.stdout


def test_sweep_refuses_tests_that_fail_without_a_mutant(tmp_path: Path) -> None:
    done = sweep(tmp_path, BETTER_TEST.format(expected=[0]))
    assert done.returncode == 2
    assert "without a mutant, test_queues.py::test_empty_item failed" in done.stdout + done.stderr


def test_cost_of_a_shared_fixture_detects_no_mutant(tmp_path: Path) -> None:
    done = sweep(tmp_path, SHARED_FIXTURE_TEST.format(cpu_s=CPU_MARGIN_S + 0.5))
    assert "0 of 7 mutants were noticed" in done.stdout
