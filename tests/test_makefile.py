"""The Makefile's set-up of the virtual environment, and its exit codes."""

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.slow

ROOT = Path(__file__).parents[1]


def make(folder, *words):
    command = ["env", "MAKEFLAGS=", "make", "-f", ROOT / "Makefile", *words]
    return subprocess.run(command, cwd=folder, capture_output=True, text=True)


@pytest.mark.parametrize(
    ("commands", "extras"),
    [
        (["test-core", "test", "test-slow"], ["test-core", "test", "dev"]),
        (["test-slow", "test", "test-core", ".venv/bin/cute"], ["dev"]),
        (["test-fast", "test", "test-core"], ["test"]),
        ([".venv/bin/cute", "test SUITE=interpreter"], ["node", "dev"]),
    ],
)
def test_targets_install_their_extra_unless_a_larger_one_is_installed(tmp_path, commands, extras):
    (tmp_path / "pyproject.toml").touch()
    (tmp_path / ".venv/bin").mkdir(parents=True)
    installed = []
    for command in commands:
        done = make(tmp_path, *command.split(), "PYTHON=true", "INSTALL=true", "PYTEST=true")
        assert done.returncode == 0, done.stderr
        installed += re.findall(r"--editable '\.\[(.*)\]'", done.stdout)
    assert installed == extras


def test_old_python_creates_no_environment(tmp_path):
    (tmp_path / "pyproject.toml").touch()
    (tmp_path / "sitecustomize.py").write_text("import sys; sys.version_info = (3, 9, 6)")
    done = make(tmp_path, "up", f"PYTHON=PYTHONPATH=. '{sys.executable}'", "INSTALL=false")
    assert done.returncode != 0
    assert "expected Python 3.14 or newer, got 3.9" in done.stderr
    assert not (tmp_path / ".venv").exists()


def test_campaigns_start_in_a_path_with_a_space(tmp_path):
    checkout = tmp_path / "my projects"
    (checkout / "tests").mkdir(parents=True)
    (checkout / "tests/model.py").write_text("print('the model ran')")
    (checkout / ".venv").symlink_to(sys.prefix)
    done = make(checkout, "model", "STAMP=")
    assert "the model ran" in done.stdout, done.stderr


def test_quick_test_fails_instead_of_skipping_a_missing_package(tmp_path, monkeypatch):
    (tmp_path / ".venv").symlink_to(sys.prefix)
    shutil.copy(ROOT / "tests/conftest.py", tmp_path)
    (tmp_path / "test_it.py").write_text("import pytest; pytest.importorskip('not_installed')")
    monkeypatch.setenv("PYTHONPATH", str(ROOT / "tests"), prepend=os.pathsep)
    done = make(tmp_path, "test", "STAMP=", "WORKERS=0")
    assert done.returncode != 0
    assert "Add the package to the suite's extra" in done.stdout, done.stderr


def test_reinstall_keeps_the_python_of_the_environment(tmp_path):
    """Running `venv` again with another Python mixes one's program with the other's library."""
    subprocess.run([sys.executable, "-m", "venv", tmp_path / ".venv"], check=True)
    (tmp_path / "pyproject.toml").touch()
    words = ["make", "-f", ROOT / "Makefile", ".venv/.installed", "PYTHON=false", "INSTALL=true"]
    done = subprocess.run(
        ["env", "MAKEFLAGS=", *words], cwd=tmp_path, capture_output=True, text=True
    )
    assert done.returncode == 0, done.stderr
    assert (tmp_path / ".venv/.installed").exists()


def test_kafka_campaign_fails_without_java(tmp_path):
    installed = [f"VENV={os.path.relpath(sys.prefix, ROOT)}", "STAMP="]
    words = [shutil.which("make"), "kafka", *installed, "BENCH=-k differential"]
    done = subprocess.run(
        ["env", "MAKEFLAGS=", f"PATH={tmp_path}", *words], cwd=ROOT, capture_output=True, text=True
    )
    assert done.returncode != 0
    assert "not run: missing program: java" in done.stdout, done.stderr
