"""The list of open threads and sockets names the file that left them, and no other."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from .test_costs import ISOLATED

pytestmark = pytest.mark.slow

CONFTEST = """
from support.leftovers import Leftovers

def pytest_configure(config):
    config.pluginmanager.register(Leftovers())
"""
LEAKY = """
import socket, threading

kept = []

def test_leaky():
    kept.append(socket.create_server(("127.0.0.1", 0)))
    threading.Thread(target=threading.Event().wait, name="forgotten", daemon=True).start()
"""
TIDY = """
import pytest, socket

@pytest.fixture(scope="module")
def shared():
    with socket.create_server(("127.0.0.1", 0)):
        yield

def test_first(shared): pass
def test_second(shared): pass
"""


@pytest.mark.skipif(sys.platform != "linux", reason="needs /proc")
def test_only_the_leaking_file_is_listed(tmp_path: Path) -> None:
    (tmp_path / "conftest.py").write_text(CONFTEST)
    (tmp_path / "test_leaky.py").write_text(LEAKY)
    (tmp_path / "test_tidy.py").write_text(TIDY)
    command = [sys.executable, "-m", "pytest", "-p", "xdist.plugin", "-n", "1"]
    output = subprocess.check_output(command, cwd=tmp_path, env=os.environ | ISOLATED, text=True)
    (line,) = re.findall(r"^test_\w+\.py: .*", output, re.MULTILINE)
    assert re.fullmatch(r"test_leaky\.py: socket fd=\d+, thread forgotten", line)
