"""The examples in the storage library's README behave as shown."""

from __future__ import annotations

import doctest
import re
from functools import partial
from pathlib import Path

import pytest

from cute_logger import storage

from .memory_files import MemoryFiles, keep_nothing

PAGE = Path(__file__).parents[2] / "storage" / "README.md"


def test_every_example_on_the_page_is_true(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    result = doctest.testfile(str(PAGE), module_relative=False)
    assert result.attempted > 30
    assert result.failed == 0


def test_every_setting_is_on_the_page() -> None:
    _, *rows = re.findall(r"^\| `(\w+)` \|", PAGE.read_text(), re.MULTILINE)
    assert rows == list(storage.LogConfig.__dataclass_fields__)


def test_every_public_name_exists_and_is_documented() -> None:
    for name in storage.__all__:
        value = getattr(storage, name)
        if callable(value):
            assert value.__doc__, name


def test_first_program_is_durable_as_printed(monkeypatch: pytest.MonkeyPatch) -> None:
    program = re.findall(r"```python\n(.*?)```", PAGE.read_text(), re.DOTALL)[0]
    files = MemoryFiles()
    monkeypatch.setattr(storage.Log, "open", partial(storage.Log.open, files=files))
    exec(program, {})
    with storage.Log.open("events", files=files.crash(keep_nothing)) as log:
        assert [record.value for record in log.records()] == [b"hello"]
