"""`make lint` finds the source that has its own copy of a name's grammar."""

from __future__ import annotations

import pytest

from tools.check_names import lines_with_grammar


@pytest.mark.parametrize(
    "line",
    ['"@" in name', 'name.removesuffix("@0")', 'f"{topic}@{number}"', 'f"use {topic}@0 instead"'],
)
def test_grammar_is_found(line: str) -> None:
    assert {*lines_with_grammar(f"pass\n{line}")} == {2}


@pytest.mark.parametrize("line", ['"such as orders@0"', '"@timestamp"', 'f"use @{seconds}"'])
def test_other_text_passes(line: str) -> None:
    assert not [*lines_with_grammar(line)]
