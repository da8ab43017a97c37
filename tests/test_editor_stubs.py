"""An editor that uses pyright resolves absolute and relative imports to the same module."""

from __future__ import annotations

import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tools.editor_stubs import write_stubs

pytestmark = pytest.mark.slow

ROOT = Path(__file__).parents[1]
PROGRAM = """
from typing import assert_type

from cute_logger.storage.first import Segment as Absolute

from .first import Segment as Relative

assert_type(Absolute(), Relative)
"""


@pytest.fixture
def checkout(tmp_path: Path) -> Path:
    shutil.copy(ROOT / "pyproject.toml", tmp_path)
    (tmp_path / "storage").mkdir()
    (tmp_path / "__init__.py").touch()
    (tmp_path / "storage/__init__.py").touch()
    (tmp_path / "storage/first.py").write_text("class Segment: ...")
    (tmp_path / "storage/second.py").write_text(PROGRAM)
    write_stubs(tmp_path)
    return tmp_path


def test_stubs_redirect_to_the_modules_that_exist(checkout: Path) -> None:
    (checkout / "storage/second.py").unlink()
    write_stubs(checkout)
    folder = checkout / "build/editor/cute_logger/storage"
    assert {stub.name: stub.read_text() for stub in folder.glob("*.pyi")} == {
        "__init__.pyi": "from .....storage import *\n",
        "first.pyi": "from .....storage.first import *\n",
    }


@pytest.mark.beyond_sample
def test_pyright_sees_each_class_once(checkout: Path) -> None:
    pytest.importorskip("pyright", reason="needs the extra pyright, which `make test-all` installs")
    command = [sys.executable, "-m", "pyright", "storage/second.py"]
    done = subprocess.run(command, cwd=checkout, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout
