"""Simulated tests end as they would on the real system, repeat exactly, and are never skipped."""

import os
import re
import subprocess
import sys
from dataclasses import dataclass
from pathlib import Path
from xml.etree import ElementTree

import pytest

from support.suites import TESTS

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(sys.platform != "linux", reason="tests are simulated only on Linux"),
]

SAMPLES = "tests/simulation_samples.py"


@dataclass(frozen=True)
class Ending:
    outcome: str
    text: str
    course: str | None
    """The schedule's steps and duration; None for a real test."""


def run_samples(folder: Path, *arguments: str, **variables: str) -> dict[str, Ending]:
    """Run pytest, and return how each test has ended, by its name."""
    report = folder / "report.xml"
    options = [f"--junit-xml={report}", "-ojunit_family=legacy", "-ojunit_logging=all"]
    done = subprocess.run(
        [sys.executable, "-m", "pytest", "-pno:cacheprovider", *options, *arguments],
        cwd=TESTS.parent,
        env=os.environ | {"TMPDIR": str(folder), "TEST_SEED": "", "TEST_ALL": ""} | variables,
        capture_output=True,
        text=True,
    )
    assert done.returncode in (0, 1), done.stdout + done.stderr
    endings = {}
    for case in ElementTree.parse(report).iter("testcase"):
        outcomes = (each.tag for each in case if each.tag in ("failure", "error", "skipped"))
        courses = (each.get("value") for each in case.iterfind("*/property[@name='course']"))
        text = "".join(case.itertext())
        endings[case.get("name")] = Ending(next(outcomes, "passed"), text, next(courses, None))
    return endings


@pytest.fixture(scope="module")
def endings(tmp_path_factory: pytest.TempPathFactory) -> dict[str, Ending]:
    return run_samples(tmp_path_factory.mktemp("samples"), SAMPLES)


@pytest.mark.parametrize(
    ("name", "outcome", "text"),
    [
        ("test_waits_ten_minutes", "passed", ""),
        ("test_uses_a_lasting_thread[second]", "passed", ""),
        ("test_starts_a_real_process", "passed", ""),
        ("test_starts_a_process", "failure", "subprocesses are not simulated: mark the test"),
        ("test_uses_tls", "failure", "TLS is not simulated: mark the test `real`"),
        ("test_hangs", "failure", "not ended in 1200 s of virtual time"),
        ("test_hangs", "failure", "in async test_hangs()"),
        ("test_exits", "failure", "process has exited with status 0"),
        ("test_crashes", "failure", "interpreter has exited with status 7"),
        ("test_leaks_a_file", "failure", "unclosed file"),
        ("test_leaks_a_listener", "failure", "unclosed <simulated socket"),
        ("test_fails_in_a_thread", "failure", "in the thread"),
        ("test_lacks_a_package", "skipped", "no_such_package"),
        ("test_prints_what_is_not_utf_8", "failure", "ValueError: \\udcff"),
        ("test_fails_in_teardown", "failure", "in the fixture (in teardown)"),
        ("test_skips", "skipped", "missing program: sample"),
        ("test_fails_as_expected", "skipped", ""),
        (
            "test_meets_the_state",
            "failure",
            f"earlier tests. To repeat this: .venv/bin/pytest {SAMPLES} ",
        ),
    ],
)
def test_ending_is_reported(endings: dict[str, Ending], name: str, outcome: str, text: str) -> None:
    assert endings[name].outcome == outcome, endings[name].text
    assert text in endings[name].text


def test_failed_test_keeps_its_files(endings: dict[str, Ending]) -> None:
    folder = re.search(r" to (\S+)\.\n", endings["test_prints_what_is_not_utf_8"].text)[1]
    assert [*Path(folder).rglob("evidence")]


def test_schedule_depends_only_on_the_test_and_its_number(
    endings: dict[str, Ending], tmp_path: Path
) -> None:
    name = "test_appends_at_a_follower[b]"
    assert endings[name].outcome == "passed", endings[name].text
    alone = run_samples(tmp_path, f"{SAMPLES}::{name}", TEST_PORT_RANGE="3", PYTHONHASHSEED="5")
    assert alone[name].course == endings[name].course
    other = run_samples(tmp_path, f"{SAMPLES}::{name}", "--schedule=1")
    assert other[name].course != endings[name].course
    assert not [*tmp_path.glob("simulated-*")]


def test_option_selects_the_real_system(tmp_path: Path) -> None:
    selection = ["--real", "-m", "not real", "-k", "process"]
    endings = run_samples(tmp_path, SAMPLES, *selection)
    found = [(name, ending.outcome, ending.course) for name, ending in endings.items()]
    assert found == [("test_starts_a_process", "passed", None)]


def test_quick_test_fails_without_its_package(tmp_path: Path) -> None:
    (ending,) = run_samples(tmp_path, f"{SAMPLES}::test_lacks_a_package", "--suite=quick").values()
    assert ending.outcome == "failure"
    assert "Add the package to the suite's extra" in ending.text
