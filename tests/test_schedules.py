"""`make schedules` selects the changed tests, and finds a race."""

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from campaigns.schedules import ROOT, changed_files

pytestmark = pytest.mark.slow


def test_added_and_changed_test_files_are_selected(tmp_path: Path) -> None:
    def git(*words: str) -> None:
        author = ["-c", "user.name=test", "-c", "user.email=test@example.com"]
        subprocess.run(["git", *author, *words], cwd=tmp_path, check=True, capture_output=True)

    folder = tmp_path / "tests/client"
    folder.mkdir(parents=True)
    for name in "test_same", "test_changed", "test_removed", "helper":
        (folder / f"{name}.py").write_text(name)
    git("init")
    git("add", ".")
    git("commit", "--no-gpg-sign", "--message=first")
    for name in "test_changed", "helper", "../test_new":
        (folder / f"{name}.py").write_text("new")
    (folder / "test_removed.py").unlink()
    assert changed_files("HEAD", tmp_path) == ["tests/client/test_changed.py", "tests/test_new.py"]
    with pytest.raises(SystemExit, match="cannot list the changes since unknown"):
        changed_files("unknown", tmp_path)


@pytest.mark.skipif(sys.platform != "linux", reason="tests are simulated only on Linux")
def test_race_is_found_and_the_printed_command_repeats_it(tmp_path: Path) -> None:
    def run(*command: str) -> subprocess.CompletedProcess[str]:
        variables = {"PYTHONPATH": "tests", "TMPDIR": str(tmp_path), "TEST_SEED": ""}
        environment = os.environ | variables
        return subprocess.run(command, cwd=ROOT, env=environment, capture_output=True, text=True)

    test = "tests/simulation_samples.py::test_races"
    found = run(sys.executable, "-m", "campaigns.schedules", test, "--workers=0", "--first=0")
    assert found.returncode == 1, found.stdout + found.stderr
    schedule = re.search(rf"To repeat this: .*pytest {test} (--schedule=\d+)", found.stdout)[1]
    assert schedule != "--schedule=0", "the sample must pass in its first schedule"
    repeated = run(sys.executable, "-m", "pytest", test, schedule)
    assert "assert has_run.is_set()" in repeated.stdout
    assert repeated.returncode == 1
