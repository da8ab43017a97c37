"""Other code changes the Raft core only through its methods, and only the adapter knows pysyncobj.

`make lint` checks the imports of pysyncobj.
"""

from __future__ import annotations

import ast
import re
from functools import cache

import pytest

from support.machines import PACKAGES, ROOT

CORE_ATTRIBUTE = re.compile(r"(\w+\.)*_?core\.(?!members\.)")
"""An attribute of the core or its parts. `Members` is no part: the transport shares it."""


@cache
def sources() -> dict[str, str]:
    files = (file for package in PACKAGES for file in (ROOT / package).rglob("*.py"))
    return {file.relative_to(ROOT).as_posix(): file.read_text() for file in files}


def intrusions(source: str) -> list[str]:
    """Return the expressions that assign to the core, or use its private attributes."""
    expressions = []
    for node in ast.walk(ast.parse(source)):
        if isinstance(node, ast.Attribute | ast.Subscript):
            is_private = isinstance(node, ast.Attribute) and node.attr.startswith("_")
            if is_private or not isinstance(node.ctx, ast.Load):
                expressions.append(ast.unparse(node))
    return [expression for expression in expressions if CORE_ATTRIBUTE.match(expression)]


def test_nothing_outside_assigns_to_the_core() -> None:
    users = {path: source for path, source in sources().items() if "core." in source}
    assert "replication/engine/engine.py" in users
    for path, source in users.items():
        assert intrusions(source) == [], path


@pytest.mark.parametrize(
    "statement",
    [
        "self._engine.core.synced = False",
        "self._core.applied_bytes += 1",
        "offer, core.snapshots.available = None, None",
        "core._leadership.end()",
    ],
)
def test_intrusion_is_detected(statement: str) -> None:
    assert len(intrusions(statement)) == 1


def test_only_the_adapter_uses_private_names_of_pysyncobj() -> None:
    users = [path for path, source in sources().items() if "_SyncObj__" in source]
    assert users == ["replication/raft/upstream.py"]
