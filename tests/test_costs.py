"""The table of `--costs` charges each file with the processes that it starts."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from support.suites import TESTS

pytestmark = pytest.mark.slow

ISOLATED = {"PYTHONPATH": str(TESTS), "PYTEST_ADDOPTS": "", "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
CONFTEST = """
from support.costs import Costs

def pytest_configure(config):
    config.pluginmanager.register(Costs(config, 4))
"""
BUSY = """
import subprocess, sys

PROGRAM = "import time\\nwhile time.process_time() < 0.5: pass\\nprint(flush=True)\\n"
running = []

def test_child():
    command = [sys.executable, "-c", PROGRAM + {rest!r}]
    running.append(subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE))
    running[0].stdout.readline()
    {end}
"""


@pytest.mark.skipif(sys.platform != "linux", reason="needs /proc")
def test_children_count_whether_or_not_they_have_exited(tmp_path: Path) -> None:
    (tmp_path / "conftest.py").write_text(CONFTEST)
    folder = tmp_path / "busy"
    folder.mkdir()
    (folder / "test_exited.py").write_text(BUSY.format(rest="", end="running[0].wait()"))
    (folder / "test_running.py").write_text(BUSY.format(rest="open(0).read()", end=""))
    done = subprocess.run(
        [sys.executable, "-m", "pytest", "-p", "xdist.plugin", "-n", "1"],
        cwd=tmp_path,
        env=os.environ | ISOLATED,
        capture_output=True,
        text=True,
    )
    assert done.returncode == 0, done.stdout + done.stderr
    rows = re.findall(r"^ *([\d.]+) +[\d.]+  busy/(test_\w+)\.py$", done.stdout, re.MULTILINE)
    assert {name for cpu_s, name in rows if float(cpu_s) >= 0.5} == {"test_exited", "test_running"}
    (folder_s,) = re.findall(r"^ *([\d.]+) +[\d.]+  busy$", done.stdout, re.MULTILINE)
    assert float(folder_s) == pytest.approx(sum(float(cpu_s) for cpu_s, _ in rows), abs=0.2)
