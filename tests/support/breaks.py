"""The deliberate breaks of the newest release's manual: `tests/surface/breaks.toml`."""

from __future__ import annotations

import re
import tomllib
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final


@dataclass(frozen=True)
class Break:
    """An entry of that file, whose first lines describe the fields."""

    change: str
    step: str
    facts: Sequence[str] = ()
    examples: Sequence[str] = ()


_FILE: Final = Path(__file__).parents[1] / "surface/breaks.toml"
BREAKS: Final = [Break(**entry) for entry in tomllib.loads(_FILE.read_text()).get("break", [])]


def matching(pattern: str, lines: Iterable[str]) -> set[str]:
    """Return the lines that match a pattern, in which only `*` is special."""
    expression = re.compile(".*".join(map(re.escape, pattern.split("*"))))
    return set(filter(expression.fullmatch, lines))
