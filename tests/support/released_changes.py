"""The file that lists what a release's tests need to know about later changes."""

from __future__ import annotations

from pathlib import Path
from typing import Final

from .releases import Release

_BUILDS: Final = Path(__file__).parents[1] / "builds"
_LASTING: Final = "# These apply to every release, and `make record-release` keeps only them.\n"


def changes_of(release: Release) -> Path:
    return _BUILDS / f"tests-{release}.toml"


def begin_changes(previous: Release, newest: Release) -> None:
    """Replace the previous release's file by one for the newest, unless that exists."""
    if not changes_of(newest).exists():
        changes_of(newest).write_text(only_lasting(changes_of(previous).read_text()))
        changes_of(previous).unlink()


def only_lasting(text: str) -> str:
    """Return a file's comments and table headers, and the entries that apply to every release."""
    passing, lasting = text.split(_LASTING)
    lines = passing.splitlines(keepends=True)
    outline = "".join(line for line in lines if line.startswith(("#", "[", "\n")))
    return outline + _LASTING + lasting
