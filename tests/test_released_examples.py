"""The examples in the newest release's manual work with this build.

That release's pages, programs and tests are unpacked from Git. The tests keep their own helpers,
and import each internal module from a copy of their own package, so no change to this checkout's
internals or helpers affects them. The public modules, `cute` and the nodes are this build's.

If an example fails, so may a user's program: restore the behavior, or list a deliberate break in
`tests/surface/breaks.toml`. `make test-slow` runs a sample, and `make test-all` every example.
After a failure, the folder `checkout0` of the run remains, where `pytest NAME` repeats one test.
"""

from __future__ import annotations

import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from support.breaks import BREAKS
from support.extent import extent
from support.releases import RELEASES, unpack
from tools.reference.modules import PUBLIC_MODULES

pytestmark = pytest.mark.slow

ROOT = Path(__file__).parents[1]
STORAGE = "tests/storage/test_readme.py::test_every_example_on_the_page_is_true"
FAILOVER = "tests/testing/test_plugin.py::test_every_example_on_the_page_passes"
EXAMPLES = (
    "tests/examples",
    STORAGE,
    FAILOVER,
    "tests/testing/test_in_process.py::test_clients_from_imports_outlive_a_failover",
    "tests/testing/sim/test_guide.py::test_a_failure_ends_with_the_command_that_plays_it_again",
)
NOT_EXAMPLES = (
    "tests/examples/test_starts.py",  # runs a node by its internals
    "tests/examples/test_shop_simulation.py",  # runs the simulator by its internals
    "tests/examples/test_kafka_page.py::test_tested_clients_are_those_of_the_campaign",  # pins
)
SAMPLE = (
    "tests/examples/test_change_feed_page.py",
    "tests/examples/test_group_pages.py",
    "tests/examples/test_guides.py",
    "tests/examples/test_kafka_page.py::test_kafka_guide_programs_run",
    "tests/examples/test_log_files_page.py",
    "tests/examples/test_replay_page.py",
    "tests/examples/test_types.py",
    STORAGE,
    FAILOVER,
)
COSTLY = (
    "tests/examples/test_guides.py::test_copy_",
    "tests/examples/test_guides.py::test_shell_guide_",
)
"""Prefixes of the tests that the sample omits from its files."""
BROKEN = [example for each in BREAKS for example in each.examples]
SETTINGS = """
[pytest]
addopts = --import-mode=importlib -p support.failures --quiet --tb=short --disable-warnings
pythonpath = tests .
asyncio_mode = auto
asyncio_default_fixture_loop_scope = function
timeout = 1200
tmp_path_retention_policy = failed
"""


@pytest.fixture(scope="module")
def checkout(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """This build's source, with the release's manual and tests, and its package as `released`."""
    folder = tmp_path_factory.mktemp("checkout")
    tests = folder / "tests"
    others = (".*", "__pycache__", "*.egg-info", "build", "cute-data", "docs", "examples", "tests")
    shutil.copytree(ROOT, folder, ignore=shutil.ignore_patterns(*others), dirs_exist_ok=True)
    unpack(RELEASES[-1], folder, "*.md", "docs", "examples", "tests", ":!tests/conftest.py")
    unpack(RELEASES[-1], tests / "released", "*.py", ":!tests")
    (folder / "pytest.ini").write_text(SETTINGS)

    for path in tests.rglob("*.py"):
        # Campaigns mix public classes with internal subclasses, so they need a single package.
        is_internal = path.relative_to(tests).parts[0] in ("released", "campaigns")
        source = path.read_text()
        if is_internal:
            path.write_text(re.sub(r"\bcute_logger\b", "released", source))
        else:
            path.write_text(re.sub(r"(?<=from )cute_logger\.[\w.]+", module_to_import, source))

    # Without this, the helpers would run the release's own nodes and commands.
    cute = Path(sys.executable).with_name("cute")
    redefine(tests / "released/testing/cluster.py", "CUTE", repr((str(cute),)))
    redefine(tests / "support/command.py", "cute_here", "cute")
    return folder


def module_to_import(name: re.Match[str]) -> str:
    return name[0] if name[0] in PUBLIC_MODULES else name[0].replace("cute_logger", "released")


def redefine(module: Path, name: str, value: str) -> None:
    """Give a module's existing name another value."""
    with module.open("a") as file:
        file.write(f"del {name}\n{name} = {value}\n")


def run_pytest(checkout: Path, *arguments: str) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, "-m", "pytest", *arguments]
    done = subprocess.run(command, cwd=checkout, stdout=subprocess.PIPE, text=True, check=False)
    print(done.stdout)  # noqa: T201  # shown on failure, and with `pytest -s`
    return done


@pytest.mark.timeout(3600)
def test_examples_work(checkout: Path) -> None:
    selection = extent([*SAMPLE, "-m", "not beyond_sample"], EXAMPLES)
    omitted = [*NOT_EXAMPLES, *BROKEN, *extent(COSTLY, ())]
    done = run_pytest(checkout, *selection, *(f"--deselect={each}" for each in omitted))
    assert done.returncode == pytest.ExitCode.OK


def test_each_break_names_existing_examples(checkout: Path) -> None:
    for example in BROKEN:
        file, _, function = example.partition("[")[0].partition("::")
        # `--deselect` would also omit a test whose name only begins like this one.
        found = re.findall(rf"def ({function}\w*)\(", (checkout / file).read_text())
        assert found == [function], example


@pytest.mark.beyond_sample  # a failing example may wait until its deadline
@pytest.mark.timeout(3600)
def test_broken_examples_still_fail(checkout: Path) -> None:
    for example in BROKEN:
        done = run_pytest(checkout, example)
        summary = done.stdout.splitlines()[-1]
        is_broken = done.returncode == pytest.ExitCode.TESTS_FAILED and "passed" not in summary
        assert is_broken, f"remove {example} from breaks.toml, or name the cases that fail"
