"""The Makefile's set-up of the virtual environment."""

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
