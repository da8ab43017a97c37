"""Property tests get the same inputs in every run, and a campaign's failure can be repeated."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from support.suites import TESTS

pytestmark = pytest.mark.slow

PYTHON_M = f"'{sys.executable}' -m"
PROPERTY = """
import os
from hypothesis import given, strategies as st

@given(st.lists(st.integers() | st.text(), min_size=10))
def test_inputs(values):
    with open("inputs", "a") as file:
        print(ascii(values), file=file)

@given(st.just(0))
def test_fails_with_fresh_seeds(_):
    assert "TEST_SEED" not in os.environ
"""


@pytest.fixture
def project(tmp_path: Path) -> Path:
    (tmp_path / "tests").mkdir()
    shutil.copy(TESTS / "conftest.py", tmp_path / "tests")
    (tmp_path / "tests/test_property.py").write_text(PROPERTY)
    (tmp_path / "tests/test_other.py").write_text("import cute_logger.commands.backup.restoring")
    return tmp_path


def run(project: Path, command: str, status: int) -> tuple[str, str]:
    """Return a command's output, and the inputs that the property got."""
    (project / "inputs").write_text("")
    variables = {"PATH": os.environ["PATH"], "PYTHONPATH": f"{TESTS}:{TESTS.parent}"}
    done = subprocess.run(
        command, shell=True, cwd=project, env=variables, capture_output=True, text=True
    )
    assert done.returncode == status, done.stdout + done.stderr
    return done.stdout, (project / "inputs").read_text()


def test_inputs_depend_only_on_the_seed(project: Path) -> None:
    _, alone = run(project, f"{PYTHON_M} pytest tests/test_property.py", 0)
    assert run(project, f"CI=true {PYTHON_M} pytest tests", 0)[1] == alone


@pytest.mark.beyond_sample
def test_failure_of_a_campaign_can_be_repeated(project: Path) -> None:
    _, alone = run(project, f"{PYTHON_M} pytest tests/test_property.py", 0)
    campaign = f"{PYTHON_M} campaigns.properties --minutes 0 --workers 0 --reports reports"
    output, fresh = run(project, campaign, 1)
    assert fresh not in ("", alone)
    (repeat,) = [line for line in output.splitlines() if "TEST_SEED=" in line]
    assert repeat.endswith("::test_fails_with_fresh_seeds")
    assert run(project, repeat.partition("::")[0], 1)[1] == fresh
