"""The client, HTTP, Kafka and command-line tests of the newest release pass on this build.

They are unpacked from Git, with their fixtures. `tests/builds/tests-VERSION.toml` lists what they
need to know about later changes. If one fails, a program written for the release may fail, too:
restore the behaviour. Only if the test touches an internal, quotes a message or expects a wrong
result, add a line there. Never change an internal to suit a released test.

`make test-slow` runs a fixed sample across the files, and `make test-all` all. The variable
`RELEASED` selects files or folders, and runs all of their tests:

    RELEASED="tests/commands/backup tests/client" pytest -s tests/test_released_tests.py
"""

from __future__ import annotations

import ast
import os
import re
import subprocess
import sys
import tomllib
from collections.abc import Collection, Iterator
from itertools import count
from pathlib import Path

import pytest

from support.extent import extent
from support.released_changes import changes_of
from support.releases import BY_VERSION, NEWEST, unpack

pytestmark = pytest.mark.slow

ROOT = Path(__file__).parents[1]
BUILDS = ROOT / "tests/builds"
PATHS = (
    "tests/conftest.py",
    *(
        f"tests/{name}"
        for name in ("client", "commands", "common", "data_folders", "node", "support")
    ),
    "tests/cluster/conftest.py",
    *(
        f"tests/cluster/test_{name}.py"
        for name in ("archive", "backups", "crashes", "restore_drill")
    ),
    ":!tests/support/mutations",
    ":!tests/support/surface",
)
"""The release's tests and fixtures, as pathspecs for Git."""
CHANGES = changes_of(BY_VERSION[NEWEST])
TABLES = tomllib.loads(CHANGES.read_text())
SELECTED = os.environ.get("RELEASED", "").split()
EVERY = 1 if SELECTED else extent(24, 1)
"""The sampling interval: one in this many test functions runs."""
COSTLY = ("tests/cluster", "tests/node/kafka", "tests/node/ui")
"""Folders outside the sample: their tests start clusters, Kafka clients or browsers."""


class WithoutWording(ast.NodeTransformer):
    """Rewrites a check so that it accepts any wording of an expected message."""

    def visit_Compare(self, node: ast.Compare) -> ast.expr:
        self.generic_visit(node)
        if len(node.ops) > 1 or not isinstance(node.ops[0], ast.Eq | ast.In):
            return node
        name = "is_like" if isinstance(node.ops[0], ast.Eq) else "has_like"
        return self._call(name, node.left, *node.comparators)

    def visit_Call(self, node: ast.Call) -> ast.expr:
        function = ast.unparse(node.func)
        if function == "pytest.raises":
            node.keywords = [each for each in node.keywords if each.arg != "match"]
        elif function.endswith((".startswith", ".endswith")):
            return node.func.value
        elif function in ("re.search", "re.match", "re.fullmatch"):
            return node.args[1]
        return self.generic_visit(node)

    def _call(self, name: str, *arguments: ast.expr) -> ast.expr:
        function = ast.parse(f"__import__('released_plugin').{name}", mode="eval").body
        return ast.Call(function, list(arguments), [])


def relaxed(source: str, numbers: Collection[int]) -> str:
    """Apply `WithoutWording` to the checks at these line numbers, without moving any line."""
    lines = source.encode().split(b"\n")
    checks = {}
    for node in ast.walk(ast.parse(source)):
        is_raises = isinstance(node, ast.Call) and ast.unparse(node.func) == "pytest.raises"
        if (is_raises or isinstance(node, ast.Assert)) and node.lineno in numbers:
            checks[node.lineno] = node
    assert checks.keys() == set(numbers), "a line under [reworded] has no check"
    for node in checks.values():
        first, last = node.lineno - 1, node.end_lineno - 1
        before, after = lines[first][: node.col_offset], lines[last][node.end_col_offset :]
        text = ast.unparse(WithoutWording().visit(node)).encode()
        lines[first : last + 1] = [before + text + after, *[b""] * (last - first)]
    return b"\n".join(lines).decode()


def sampled(source: str, numbers: Iterator[int]) -> str:
    """Return `source` without the tests outside the sample, which would take long to collect."""
    lines = source.split("\n")
    tests = [
        node
        for node in ast.parse(source).body
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef)
        and node.name.startswith("test_")
    ]
    for test in tests:
        if next(numbers) % EVERY:
            first = min(node.lineno for node in (test, *test.decorator_list)) - 1
            lines[first : test.end_lineno] = [""] * (test.end_lineno - first)
    return "\n".join(lines)


@pytest.fixture(scope="module")
def release(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A checkout with the release's tests, and this build's manual and settings."""
    folder = tmp_path_factory.mktemp("release")
    unpack(BY_VERSION[NEWEST], folder, *PATHS)
    counter = count()
    for path in sorted(folder.rglob("*.py")):
        source = path.read_text()
        if numbers := TABLES["reworded"].get(str(path.relative_to(folder / "tests"))):
            source = relaxed(source, numbers)
        for old, new in TABLES["renamed"].items():
            source = re.sub(rf"\b{old}\b", new, source)
        path.write_text(sampled(source, counter) if path.name.startswith("test_") else source)
    for name in (
        "commands",
        "common",
        "deploy",
        "docs",
        "node",
        "pyproject.toml",
        "tests/builds",
        "tools",
    ):
        (folder / name).symlink_to(ROOT / name)
    return folder


def test_exclusions_name_a_released_test_and_a_reason(tmp_path: Path) -> None:
    unpack(BY_VERSION[NEWEST], tmp_path, *PATHS)
    for name, reason in TABLES["excluded"].items():
        file, _, function = name.partition("[")[0].partition("::")
        assert f"def {function}" in (tmp_path / "tests" / file).read_text(), name
        assert reason.startswith(("internal: ", "corrected: ")), name


@pytest.mark.timeout(3600)
def test_released_tests_pass(release: Path) -> None:
    variables = {
        "PYTHONPATH": os.pathsep.join(filter(None, [str(BUILDS), os.environ.get("PYTHONPATH")])),
        "RELEASED_TESTS": str(CHANGES),
        "TEST_ALL": "",  # their own long campaigns stay samples
    }
    command = [sys.executable, "-m", "pytest", "-p", "released_plugin", "-q", "--tb=short"]
    command += SELECTED or extent([f"--ignore={name}" for name in COSTLY], [])
    done = subprocess.run(
        command,
        cwd=release,
        env=os.environ | variables,
        stdout=subprocess.PIPE,
        text=True,
        check=False,
    )
    print(done.stdout)  # noqa: T201  # shown on failure, and with `pytest -s`
    assert done.returncode == pytest.ExitCode.OK
