"""The source's regular expressions match the same text on every supported Python.

Before 3.11.5, and so on Debian 12, `(?:ab?c)*+` keeps what a failed repetition consumed
(CPython issues 100061 and 106052). `(?>ab?c)*+` has the same meaning, and is correct there too.
"""

import ast
import re

import pytest

from support.machines import PACKAGES, ROOT

pytestmark = pytest.mark.slow

TOKEN = re.compile(r"\\.|(?P<start>\((?:\?>)?)|\)(?P<possessive>(?:[*+?]|\{[^}]*\})\+)?")


def repeats_a_plain_group_possessively(pattern):
    starts = []
    for token in TOKEN.finditer(pattern):
        if token["start"]:
            starts.append(token["start"])
        elif token[0].startswith(")"):
            start = starts.pop() if starts else ""
            if token["possessive"] and start != "(?>":
                return True
    return False


def test_check_tells_plain_groups_from_atomic_ones():
    for pattern in ("(?:ab?c)*+", "(?>(a|b)++c)*+", r"(?:a\)){%d}+"):
        assert repeats_a_plain_group_possessively(pattern), pattern
    for pattern in ("(?>ab?c)*+", "(?>(a|b)+c)*+", "(a*+)", r"\)*+"):
        assert not repeats_a_plain_group_possessively(pattern), pattern


def test_only_atomic_groups_are_repeated_possessively():
    found = [
        f"{module.relative_to(ROOT)}:{node.lineno}"
        for package in PACKAGES
        for module in (ROOT / package).rglob("*.py")
        if re.search(r"[*+?}]\+", source := module.read_text())
        for node in ast.walk(ast.parse(source))
        if isinstance(node, ast.Constant) and isinstance(text := node.value, str | bytes)
        if repeats_a_plain_group_possessively(text if type(text) is str else text.decode("latin-1"))
    ]
    assert found == []
