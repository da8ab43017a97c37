"""Planted bugs: each removes one safety condition from `replication/raft/`, in memory only."""

from __future__ import annotations

import tomllib
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from functools import cache
from pathlib import Path

from campaigns.sweep.mutants import LoadedFunctions
from cute_logger.replication.raft import core

SOURCE = Path(core.__file__).resolve().parent


@dataclass(frozen=True)
class Bug:
    name: str
    edits: list[list[str]]
    """The file, a text that occurs once in it, and its replacement, which has no more lines."""
    is_calibration: bool = False
    unnoticed: str = ""
    """Why the explorer misses it: the condition is redundant, out of reach, or too rare."""

    def sources(self) -> dict[Path, str]:
        """Return the changed files' text. Raises ValueError if an edit no longer fits."""
        sources: dict[Path, str] = {}
        for file, old, new in self.edits:
            path = SOURCE / file
            source = sources.get(path) or path.read_text()
            if source.count(old) != 1:
                raise ValueError(f"expected `{old}` once in {file}, got {source.count(old)} times")
            # Functions are matched by their first line, so the following lines must not move.
            missing_lines = old.count("\n") - new.count("\n")
            if missing_lines < 0:
                raise ValueError(f"expected no more lines than in `{old}`, got `{new}`")
            sources[path] = source.replace(old, new + "\n" * missing_lines)
        return sources


BUGS = {
    name: Bug(name, **fields)
    for name, fields in tomllib.loads(Path(__file__).with_suffix(".toml").read_text()).items()
}

_loaded_functions = cache(LoadedFunctions)


@contextmanager
def planted(bug: Bug) -> Iterator[None]:
    functions = _loaded_functions()
    sources = bug.sources()
    try:
        for path, source in sources.items():
            functions.load(path, source)
        yield
    finally:
        for path in sources:
            functions.recompile(path)
