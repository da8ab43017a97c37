"""The surface of the newest release, and how another build differs from it.

`tests/surface/released.txt` has a line for each fact that the release's manual shows: its subject
and its detail.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Final

from .manual import Manual

_RELEASED: Final = Path(__file__).parents[2] / "surface/released.txt"


def line_of(subject: str, detail: str) -> str:
    return f"{subject} → {detail}"


def released() -> dict[str, str]:
    """Return the detail of each recorded subject."""
    return dict(line.rsplit(" → ", 1) for line in _RELEASED.read_text().splitlines())


def record(facts: Mapping[str, str], manual: Manual) -> None:
    """Replace the recorded surface by those of a release's facts that its manual shows."""
    shown = {
        subject: detail
        for subject, detail in facts.items()
        if not _is_refusal(detail) and manual.shows(subject, detail)
    }
    subjects = sorted(subject for subject in shown if not _is_inherited(subject, shown))
    _RELEASED.write_text("".join(f"{line_of(subject, shown[subject])}\n" for subject in subjects))


def _is_refusal(detail: str) -> bool:
    """Return whether the detail is an HTTP error response (4xx or 5xx)."""
    return re.match(r"[45]\d\d ", detail) is not None


def _is_inherited(subject: str, facts: Mapping[str, str]) -> bool:
    """Return whether the class inherits this member from another listed class."""
    member = re.match(r"((?:[a-z]+\.)+)([A-Z]\w*)([. ].+)", subject)
    if member is None:
        return False
    module, name, rest = member.groups()
    start = f"{module}{name} is a "
    bases = [other.removeprefix(start) for other in facts if other.startswith(start)]
    inherited = (f"{home}{base}{rest}" for home in (module, "client.") for base in bases)
    return any(facts.get(each) == facts[subject] for each in inherited)


def broken_facts(
    recorded: Mapping[str, str], facts: Mapping[str, str]
) -> Iterator[tuple[str, str]]:
    """Yield the line of each recorded fact that a build with `facts` breaks, with the reason.

    A new required argument of a recorded call or command is yielded too.
    """
    for subject, detail in recorded.items():
        if subject not in facts:
            yield line_of(subject, detail), "is gone"
        elif not _holds(detail, facts[subject]):
            yield line_of(subject, detail), f"is now: {facts[subject]}"
    for subject, detail in facts.items():
        callee = re.split(r"\(| -| argument ", subject)[0]
        if facts.get(callee) == "class":
            callee += "()"
        if detail.endswith("needed") and subject not in recorded and callee in recorded:
            yield line_of(subject, detail), "is new, and required"


def _holds(recorded: str, now: str) -> bool:
    """Return whether `now` is compatible: it may only add a position or a default to `recorded`."""
    (where, _, need), (where_now, _, need_now) = (each.partition(", ") for each in (recorded, now))
    return where in (where_now, "by name") and need in (need_now, "needed")
