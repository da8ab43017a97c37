"""`make stress` selects the changed tests, and its stalls fail a test that relies on real time."""

from __future__ import annotations

import subprocess
from pathlib import Path

import pytest

from campaigns.stress.__main__ import can_lag, changed_files
from campaigns.stress.stalls import run_pytest
from support.suites import TESTS

from .test_costs import ISOLATED

pytestmark = pytest.mark.slow

TIMED = """
import time

def test_expects_no_stall():
    deadline = time.monotonic() + 60
    last = time.monotonic()
    while last < deadline:
        time.sleep(0.001)
        before, last = last, time.monotonic()
        assert last - before < 0.4, "stalled"
"""


def test_added_and_changed_test_files_are_selected(tmp_path: Path) -> None:
    def git(*words: str) -> None:
        author = ["-c", "user.name=test", "-c", "user.email=test@example.com"]
        subprocess.run(["git", *author, *words], cwd=tmp_path, check=True, capture_output=True)

    folder = tmp_path / "tests/client"
    folder.mkdir(parents=True)
    for name in "test_same", "test_changed", "test_removed", "helper":
        (folder / f"{name}.py").write_text(name)
    git("init")
    git("add", ".")
    git("commit", "--no-gpg-sign", "--message=first")
    for name in "test_changed", "helper", "../test_new":
        (folder / f"{name}.py").write_text("new")
    (folder / "test_removed.py").unlink()
    assert changed_files("HEAD", tmp_path) == ["tests/client/test_changed.py", "tests/test_new.py"]
    with pytest.raises(SystemExit, match="cannot list the changes since unknown"):
        changed_files("unknown", tmp_path)


def test_stall_fails_a_test_that_relies_on_real_time(tmp_path: Path) -> None:
    (file := tmp_path / "test_timed.py").write_text(TIMED)
    code, output = run_pytest([str(file)], ISOLATED, stall_s=0.5, seed=0)
    assert code == pytest.ExitCode.TESTS_FAILED
    assert "AssertionError: stalled" in output


@pytest.mark.parametrize(
    ("target", "expected"),
    [
        ("node/http/test_batches.py::test_any_node_takes_a_batch", True),
        ("testing/test_doubts.py", False),
        ("replication/raft/test_reads.py", False),
    ],
)
def test_lag_omits_tests_that_control_their_followers(target: str, expected: bool) -> None:
    assert can_lag(str(TESTS / target)) is expected
