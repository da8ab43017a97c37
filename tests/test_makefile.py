"""The Makefile's set-up of the virtual environment, and its exit codes."""

import shutil
import subprocess
import sys
from pathlib import Path

ROOT = Path(__file__).parents[1]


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
    installed = [f"VENV={sys.prefix}", "STAMP="]
    words = [shutil.which("make"), "kafka", *installed, "BENCH=-k differential"]
    done = subprocess.run(
        ["env", "MAKEFLAGS=", f"PATH={tmp_path}", *words], cwd=ROOT, capture_output=True, text=True
    )
    assert done.returncode != 0
    assert "not run: needs Java" in done.stdout, done.stderr
