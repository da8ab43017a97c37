"""A pytest plugin that removes the folders that a file's fixtures get from `tmp_path_factory`.

pytest removes them only after the whole run, and only if every test has passed. Until then they
would fill a small temporary folder, since each node has a ballast file of up to 16 MiB.
"""

from __future__ import annotations

import shutil
from collections.abc import Generator, Iterator
from pathlib import Path
from typing import Any

import pytest

_lasting: set[Path] = set()
"""Folders of fixtures that outlive a file."""


@pytest.hookimpl(wrapper=True)
def pytest_fixture_setup(
    fixturedef: pytest.FixtureDef[Any], request: pytest.FixtureRequest
) -> Generator[None, object, object]:
    outlives_file = fixturedef.scope in ("session", "package")
    if not (outlives_file and "tmp_path_factory" in fixturedef.argnames):
        return (yield)
    base = request.getfixturevalue("tmp_path_factory").getbasetemp()
    before = {*base.iterdir()}
    try:
        return (yield)
    finally:
        _lasting.update({*base.iterdir()} - before)


@pytest.fixture(scope="module", autouse=True)
def _file_folders(
    request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[None]:
    """Remove the new folders at the end of a file whose tests have passed."""
    base, failures = tmp_path_factory.getbasetemp(), request.session.testsfailed
    before = {*base.iterdir()}
    yield
    if request.session.testsfailed == failures:
        for path in {*base.iterdir()} - before - _lasting:
            if path.is_symlink():  # pytest's link to the newest folder of a name
                path.unlink()
            else:
                shutil.rmtree(path, ignore_errors=True)


class SuccessiveFolders:
    """Stands in for `tmp_path_factory` where each new folder replaces the previous one.

    The previous folder is removed, unless a test has failed since it was made.
    """

    def __init__(self, session: pytest.Session, factory: pytest.TempPathFactory) -> None:
        self._session = session
        self._factory = factory
        self._previous: Path | None = None
        self._failures = 0

    def mktemp(self, name: str) -> Path:
        if self._previous is not None and self._session.testsfailed == self._failures:
            shutil.rmtree(self._previous, ignore_errors=True)
        self._previous, self._failures = self._factory.mktemp(name), self._session.testsfailed
        return self._previous
