"""The manual's Python examples pass mypy and pyright, run as in a user's own project."""

from __future__ import annotations

import json
import re
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.pages

ROOT = Path(__file__).parents[2]
PAGES = [ROOT / "README.md", *sorted(ROOT.glob("docs/**/*.md")), *sorted(ROOT.glob("deploy/*.md"))]
QUERY_ENGINES_PAGES = (
    ROOT / "docs/history.md",
    ROOT / "docs/reference/history.md",
    ROOT / "docs/reference/exports.md",
)
"""Most of their examples use only other products' APIs; the tests of those pages run them."""
EXAMPLE = re.compile(r"^```python\n(.*?)^```$", re.MULTILINE | re.DOTALL)
FILE_NAME = re.compile(r"# ([\w/]+\.py)\b")
IMPORT = re.compile(r"^( *)(from|import) (\w+)", re.MULTILINE)

CALLS = """
# mypy: warn-unused-ignores
# pyright: reportUnnecessaryTypeIgnoreComment=error
from dataclasses import dataclass
from typing import Any, assert_type

from cute_logger import AsyncClient, Client, Job, Record, TxAppend

@dataclass
class Order:
    count: int

def right(log: Client, lines: list[str], records: list[Record], job: Job) -> None:
    for batch in (lines, records, (b"a", "b"), bytearray(), Record("text", key="k")):
        log.produce("s", batch)
        log.transact([TxAppend("s", batch), TxAppend("s", json=Order(1))])
    log.produce("s", [Record.with_json(Order(1), key="k")])
    log.producer("s").send(json=None)
    log.producer("s").send_many(json=[Order(1)])
    for record in log.read("s") + log.read_log("*"):
        log.commit_offset("g", "s", record.offset + 1)
        print(record.timestamp / 1000, record.index + 1)
        print(record.value is None or record.key.decode())
        assert_type(record.json(), Any)
        assert_type(record.json(Order), Order)
        assert_type(job.json(list[Order]), list[Order])
        record.json(Order | None)

async def right_too(log: AsyncClient, lines: list[str]) -> None:
    await log.produce("s", lines)
    await log.producer("s").send(json=lines)

def wrong(log: Client, record: Record) -> None:
    log.produce("s", {"count": 1})  # type: ignore
    log.produce("s", [1])  # type: ignore
    Record(1)  # type: ignore
    record.offset.upper()  # type: ignore
    record.value.encode()  # type: ignore
    record.json(Order).price  # type: ignore
"""
"""Calls that must pass type checking, and mistakes that must be reported."""
READERS_SITE = "from typing import Any\n\napp: Any = None\n"
"""The reader's own application, which is of Flask in one example and of FastAPI in another."""


def examples() -> dict[Path, str]:
    """Return each example as PAGE/line_N.py, or as the file that its first line names.

    Blank lines are added, so that errors have the line numbers of the page.
    """
    found: dict[Path, str] = {}
    for page in PAGES:
        text = page.read_text()
        package = Path(re.sub(r"\W", "_", str(page.relative_to(ROOT))))
        for example in EXAMPLE.finditer(text):
            if page in QUERY_ENGINES_PAGES and "cute_logger" not in example[1]:
                continue
            line = text.count("\n", 0, example.start(1))
            named = FILE_NAME.match(example[1])
            path = package / (named[1] if named else f"line_{line + 1}.py")
            before = found.get(path, "")  # a page may continue a file
            found[path] = before + "\n" * (line - before.count("\n")) + example[1]
    return found


def with_package_imports(path: Path, program: str, paths: list[Path]) -> str:
    """Rewrite imports of other examples to their page's package,
    preferring the example's own page."""

    def qualified(found: re.Match[str]) -> str:
        indent, keyword, module = found.groups()
        pages = [each.parts[0] for each in paths if each.parts[1].removesuffix(".py") == module]
        if not pages:
            return found[0]
        page = path.parts[0] if path.parts[0] in pages else pages[0]
        return f"{indent}from {page}{'.' if keyword == 'from' else ' import '}{module}"

    return IMPORT.sub(qualified, program)


@pytest.fixture
def project(tmp_path: Path) -> Path:
    programs = examples()
    assert len(programs) > 50
    for path, program in programs.items():
        (tmp_path / path).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / path).write_text(with_package_imports(path, program, [*programs]))
    (tmp_path / "calls.py").write_text(CALLS)
    (tmp_path / "mysite.py").write_text(READERS_SITE)
    return tmp_path


def check(project: Path, *command: str) -> None:
    run = subprocess.run(
        [sys.executable, "-m", *command], cwd=project, capture_output=True, text=True, check=False
    )
    assert run.returncode == 0, run.stdout + run.stderr


def test_examples_pass_mypy(project: Path) -> None:
    options = ["--check-untyped-defs", "--disable-error-code=import-untyped"]
    check(project, "mypy", "--explicit-package-bases", "--cache-dir=/dev/null", *options, ".")


@pytest.mark.beyond_sample
def test_examples_pass_pyright(project: Path) -> None:
    pytest.importorskip("pyright", reason="needs the extra pyright, which `make test-all` installs")
    settings = {
        "useLibraryCodeForTypes": False,  # its guesses about untyped libraries are often wrong
        "reportIncompatibleVariableOverride": False,  # the idiom of the library `eventsourcing`
    }
    (project / "pyrightconfig.json").write_text(json.dumps(settings))
    check(project, "pyright", "--pythonpath", sys.executable)
