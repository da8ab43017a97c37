"""Each row of the table of releases agrees with Git and the recorded data."""

from __future__ import annotations

import shutil
import subprocess
import sys
import tomllib
from dataclasses import replace
from pathlib import Path

import pytest
from data_folders import archives, backups, histories, level_7, positions

from support.builds import command_of
from support.data_folders import is_committed
from support.releases import NO_HISTORY, RELEASES, unpack
from support.suites import TESTS

pytestmark = pytest.mark.pages


def test_every_release_is_recorded() -> None:
    kinds = {"archive": archives, "backups": backups, "history": histories, "positions": positions}
    names = [f"{kind}-{version}" for kind, module in kinds.items() for version in module.VERSIONS]
    missing = [name for name in (*names, *level_7.NAMES) if not is_committed(name)]
    assert not missing, "run `make record-release`"


def test_newest_row_has_the_version_and_level_of_its_commit(tmp_path: Path) -> None:
    newest = RELEASES[-1]
    unpack(newest, tmp_path, "pyproject.toml")
    project = tomllib.loads((tmp_path / "pyproject.toml").read_text())["project"]
    program = "from cute_logger.replication.levels import NEWEST_LEVEL; print(NEWEST_LEVEL)"
    level = subprocess.check_output([*command_of(newest), sys.executable, "-P", "-c", program])
    assert (project["version"], int(level)) == (newest.version, newest.level)


def test_mistyped_commit_fails_instead_of_skipping(tmp_path: Path) -> None:
    with pytest.raises(subprocess.CalledProcessError):
        unpack(replace(RELEASES[-1], commit="0" * 12), tmp_path)


def test_copy_without_history_skips(tmp_path: Path) -> None:
    support = tmp_path / "tests/support"
    support.mkdir(parents=True)
    for name in ("builds.py", "releases.py", "tar.py"):
        shutil.copy(TESTS / "support" / name, support)
    program = "from support.builds import LEVEL_1, command_of; command_of(LEVEL_1)"
    done = subprocess.run(
        [sys.executable, "-E", "-c", program], cwd=support.parent, capture_output=True, text=True
    )
    assert f"Skipped: {NO_HISTORY}" in done.stderr
