"""List the docstrings that do not begin with their subject, and fail if there are any: `make lint`.

"Those in its path." is a riddle to whoever has not read the line above; "Path parameters by name."
is not. The check knows only the commonest first words of such riddles.
"""

from __future__ import annotations

import ast
import re
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Final

ROOT: Final = Path(__file__).parents[1]
FOLDERS: Final = (
    "client",
    "commands",
    "common",
    "node",
    "replication",
    "storage",
    "testing",
    "tests",
    "tools",
)
RIDDLE: Final = re.compile(r"(What|Of|So|Who|As|It|By|Those)\b.*")


def riddles(source: str) -> Iterator[tuple[int, str]]:
    """Yield the line number and first line of each docstring that does not name its subject."""
    for node in ast.walk(ast.parse(source)):
        match node:
            case ast.Expr(value=ast.Constant(value=str(text))):
                if found := RIDDLE.match(text.strip()):
                    yield node.lineno, found[0]


def main() -> None:
    modules = [ROOT / "__init__.py", *(m for name in FOLDERS for m in (ROOT / name).rglob("*.py"))]
    found = [
        f"{module.relative_to(ROOT)}:{line}: {text}"
        for module in sorted(modules)
        for line, text in sorted(riddles(module.read_text()))
    ]
    if found:
        print(*found, sep="\n")
        sys.exit(f"Docstrings that do not begin with their subject: {len(found)}. Name it first.")


if __name__ == "__main__":
    main()
