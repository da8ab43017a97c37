"""CI fails if it could not install a program or run a test, and names the skips that it excuses."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from support import machines
from support.releases import NO_HISTORY
from support.skips import excuse_for
from support.suites import TESTS

pytestmark = pytest.mark.slow

ISOLATED = {"PYTHONPATH": str(TESTS), "PYTEST_ADDOPTS": "", "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
SKIPPING = """
import pytest
from support.skips import needs_programs, require_programs

@needs_programs("sh", "not-installed")
def test_marked(): ...

def test_calling():
    require_programs("not-installed")

def test_excused():
    pytest.skip("loop devices need root")

@needs_programs("sh")
def test_installed(): ...

@pytest.mark.xfail
def test_expected_failure():
    assert False
"""
FAILING_INSTALLER = """
case "$*" in
install* | *helm*)
    echo >>"$0.calls"
    [ "$(wc -l <"$0.calls")" -gt {failures} ] || {{ echo "the mirror is down" >&2; exit 100; }}
esac
"""


@pytest.mark.parametrize(
    ("options", "outcome", "recorded"),
    [
        ("", "1 passed, 4 skipped, 1 xfailed", 0),
        ("--no-skips", "2 failed, 1 passed, 1 xfailed, 2 errors", 0),
        ("--excused-skips=skips", "1 failed, 1 passed, 1 skipped, 1 xfailed, 2 errors", 1),
        (
            "--excused-skips=skips --without-installer=apt-get",
            "1 passed, 3 skipped, 1 xfailed, 1 error",
            3,
        ),
        (
            "--excused-skips=skips --without-package=not-installed",
            "1 passed, 3 skipped, 1 xfailed, 1 error",
            3,
        ),
    ],
)
def test_options_decide_which_skips_fail(
    tmp_path: Path, options: str, outcome: str, recorded: int
) -> None:
    (tmp_path / "test_a.py").write_text(SKIPPING)
    (tmp_path / "test_b.py").write_text("import pytest; pytest.importorskip('not_installed')")
    (tmp_path / "skips").touch()
    words = ["-q", "-p", "support.skips", "--continue-on-collection-errors", *options.split()]
    done = subprocess.run(
        [sys.executable, "-m", "pytest", *words],
        cwd=tmp_path,
        env=os.environ | ISOLATED,
        capture_output=True,
        text=True,
    )
    assert f"\n{outcome} in " in done.stdout, done.stderr
    assert (tmp_path / "skips").read_text().count("test_a.py: ") == recorded


def test_absent_installer_excuses_only_its_own_programs() -> None:
    assert excuse_for("missing program: helm", ["micromamba"])
    assert not excuse_for("missing program: helm", ["apt-get"])
    assert not excuse_for("missing program: nginx", ["micromamba"])
    assert not excuse_for("playwright is not installed", ["apt-get", "micromamba"])
    assert not excuse_for("missing program: nginx", [], ["chromium"])
    assert excuse_for(NO_HISTORY, [])


def test_machines_are_excused_on_a_python_that_the_system_lacks(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(os, "geteuid", lambda: 0)
    monkeypatch.setattr(machines, "PYTHON", None)
    assert excuse_for(machines.why_not(), [])


def run_ci(folder: Path, scripts: dict[str, str]) -> subprocess.CompletedProcess[str]:
    """Run a copy of `.ci/run`, with shell scripts in place of the programs that it starts."""
    shutil.copytree(TESTS.parent / ".ci", folder / ".ci")
    shutil.copy(TESTS.parent / ".python-version", folder)
    (folder / "bin").mkdir()
    idle = dict.fromkeys(("apt-get", "dpkg-query", "make", "micromamba", "sleep"), "")
    for name, script in (idle | {"id": "echo 0"} | scripts).items():
        (folder / "bin" / name).write_text(f"#!/bin/sh\n{script}\n")
        (folder / "bin" / name).chmod(0o755)
    variables = {"PATH": f"{folder}/bin:{os.environ['PATH']}", "TMPDIR": str(folder)}
    command = ["bash", ".ci/run", "surroundings"]
    return subprocess.run(command, cwd=folder, env=variables, capture_output=True, text=True)


@pytest.mark.skipif(sys.platform != "linux", reason="the script needs GNU's tools")
class TestScript:
    @pytest.mark.parametrize("installer", ["apt-get", "micromamba"])
    def test_installation_is_retried(self, tmp_path: Path, installer: str) -> None:
        done = run_ci(tmp_path, {installer: FAILING_INSTALLER.format(failures=2)})
        assert done.returncode == 0, done.stdout + done.stderr
        assert "Attempt 2 of 3 failed" in done.stdout

    @pytest.mark.parametrize("installer", ["apt-get", "micromamba"])
    def test_failed_installation_fails_the_run(self, tmp_path: Path, installer: str) -> None:
        done = run_ci(tmp_path, {installer: FAILING_INSTALLER.format(failures=3)})
        assert done.returncode != 0
        assert "the mirror is down" in done.stdout.partition("\nFailed: ")[2]

    @pytest.mark.parametrize("system", ["debian", "ubuntu"])
    @pytest.mark.parametrize("logger", ["rsyslog", "none"])
    def test_program_is_either_installed_or_excused(
        self, tmp_path: Path, system: str, logger: str
    ) -> None:
        scripts = dict.fromkeys(("apt-get", "make"), 'echo "$*" >>"$0.calls"')
        scripts["dpkg-query"] = f'[ "$3" = {logger} ] && echo installed'
        scripts["cat"] = f"echo ID={system}"
        done = run_ci(tmp_path, scripts)
        assert done.returncode == 0, done.stdout + done.stderr
        packages = (tmp_path / "bin/apt-get.calls").read_text()
        options = (tmp_path / "bin/make.calls").read_text()
        excused = {"chromium": system == "ubuntu", "syslog-ng": logger == "rsyslog"}
        assert {name: name not in packages for name in excused} == excused
        assert {name: f"--without-package={name}" in options for name in excused} == excused

    @pytest.mark.parametrize(
        ("user", "code", "summary"),
        [
            (0, 1, "not run: missing program: not-installed"),
            (1000, 0, "2 test_a.py: missing program: not-installed (this run cannot use apt-get)"),
        ],
    )
    def test_summary_names_a_missing_program(
        self, tmp_path: Path, user: int, code: int, summary: str
    ) -> None:
        (tmp_path / "test_a.py").write_text(SKIPPING)
        make = f"""
            export PYTHONPATH="{TESTS}" PYTEST_DISABLE_PLUGIN_AUTOLOAD=1
            for word; do
                case $word in PYTEST_OPTIONS=--report*)
                    exec "{sys.executable}" -m pytest -p support.failures -p support.skips \
                        ${{word#*=}} test_a.py
                esac
            done"""
        done = run_ci(tmp_path, {"id": f"echo {user}", "make": make})
        assert done.returncode == code, done.stdout + done.stderr
        assert summary in done.stdout.partition("(total)")[2]
