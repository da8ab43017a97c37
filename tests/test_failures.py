"""A failure is printed when it happens, with the logs of its own processes."""

from __future__ import annotations

import os
import subprocess
import sys

import pytest

from support.suites import TESTS

pytestmark = pytest.mark.slow

ISOLATED = {"PYTHONPATH": str(TESTS), "PYTEST_ADDOPTS": "", "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
FAILING = r"""
import asyncio, os, pytest
from support.command import cute

@pytest.fixture(scope="module")
def shared(tmp_path_factory):
    (tmp_path_factory.mktemp("shared") / "n1.log").write_text("of the shared node")

def test_first(shared, tmp_path):
    (tmp_path / "n2.log").write_text("".join(f"line {number}.\n" for number in range(10_000)))
    (tmp_path / f"{0:020}.log").write_text("a segment")
    os.mkfifo(tmp_path / "pipe.log")
    asyncio.run(cute("--unknown"))
    pytest.fail()

def test_second(shared):
    pytest.fail()

def test_that_prevents_the_summary():
    os._exit(1)
"""


def test_failure_is_printed_at_once_with_its_logs(tmp_path):
    (tmp_path / "test_a.py").write_text(FAILING)
    options = ["-p", "support.failures", "--report-at-once", "--tb=short", "--basetemp=base"]
    done = subprocess.run(
        [sys.executable, "-m", "pytest", *options],
        cwd=tmp_path,
        env=os.environ | ISOLATED,
        capture_output=True,
        text=True,
    )
    _, first, second = done.stdout.split("FAILED (call)")
    texts = ["of the shared node", "line 9999.", "End of cute --unknown", "line 1.", "a segment"]
    assert [text for text in texts if text in first] == texts[:3]
    assert [text for text in texts if text in second] == texts[:1]
