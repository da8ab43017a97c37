"""A run removes the folders of fixtures as it goes, and keeps those that a failed test used."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from support.suites import TESTS

pytestmark = pytest.mark.slow

ISOLATED = {"PYTHONPATH": str(TESTS), "PYTEST_ADDOPTS": "", "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
CONFTEST = """
import pytest

pytest_plugins = ["support.folders"]

@pytest.fixture(scope="session")
def lasting(tmp_path_factory):
    return tmp_path_factory.mktemp("lasting")

@pytest.fixture(scope="module")
def shared(request, tmp_path_factory):
    folder = tmp_path_factory.mktemp(request.path.stem)
    yield folder
    assert folder.exists()

@pytest.fixture(scope="module")
def folders(request, tmp_path_factory):
    from support.folders import SuccessiveFolders
    return SuccessiveFolders(request.session, tmp_path_factory)
"""
PASSING = """
def test_first(shared): pass
def test_second(shared, lasting): assert shared.exists()
"""
FAILING = """
def test_first(folders): folders.mktemp("passed")
def test_second(folders, shared): assert not folders.mktemp("failed")
def test_third(folders, lasting): folders.mktemp("last")
"""


def test_only_the_folders_of_failures_and_of_the_session_remain(tmp_path: Path) -> None:
    for name, text in {"conftest": CONFTEST, "test_a": PASSING, "test_b": FAILING}.items():
        (tmp_path / f"{name}.py").write_text(text)
    done = subprocess.run(
        [sys.executable, "-m", "pytest", "--basetemp=base"],
        cwd=tmp_path,
        env=os.environ | ISOLATED,
        capture_output=True,
        text=True,
    )
    assert " 1 failed, 4 passed in " in done.stdout, done.stdout + done.stderr
    left = {path.name for path in (tmp_path / "base").iterdir() if not path.is_symlink()}
    assert left == {"lasting0", "test_b0", "failed0", "last0"}
