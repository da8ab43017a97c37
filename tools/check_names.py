"""List the source that takes a stream's name apart or builds one, and fail if any does.

The grammar of names belongs to `common/partitions.py`. The check finds the text `@`, alone or with
a partition's number, and `@` directly after a field of an f-string.
"""

from __future__ import annotations

import ast
import re
import sys
from collections.abc import Iterator
from itertools import pairwise
from typing import Final

from .check_docstrings import ROOT

PACKAGES: Final = "client", "commands", "common", "node", "replication", "storage", "testing"
EXEMPT: Final = {
    "common/partitions.py": "the grammar itself",
    "client/transport/links/http.py": "the user in a URL",
    "testing/local_clients.py": "the user in a URL",
    "commands/cli/backup/options.py": "a time in seconds",
    "common/moments.py": "a time in seconds",
    "commands/ship/positions.py": "a name made safe for another stream",
    "node/service_manager.py": "an abstract socket",
}
_MARK: Final = re.compile(r"@[0-9*]*")


def lines_with_grammar(source: str) -> Iterator[int]:
    for node in ast.walk(ast.parse(source)):
        match node:
            case ast.Constant(value=str(text)) if _MARK.fullmatch(text):
                yield node.lineno
            case ast.JoinedStr(values=parts):
                for before, after in pairwise(parts):
                    match before, after:
                        case ast.FormattedValue(), ast.Constant(value=str(text)) if text[0] == "@":
                            yield after.lineno


def main() -> int:
    paths = (path for package in PACKAGES for path in sorted((ROOT / package).rglob("*.py")))
    found = [
        f"{name}:{line}: use a function of common/partitions.py instead of '@'\n"
        for path in paths
        if (name := path.relative_to(ROOT).as_posix()) not in EXEMPT
        for line in sorted({*lines_with_grammar(path.read_text(encoding="utf-8"))})
    ]
    sys.stdout.writelines(found)
    return 1 if found else 0


if __name__ == "__main__":
    sys.exit(main())
