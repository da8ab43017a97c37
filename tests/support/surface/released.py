"""The released surface in `tests/surface`, and how another build differs from it.

`released.txt` has a line for each fact: the version that introduced it, its subject and its detail.
`corrected.txt` has the lines that intentionally no longer hold, each with its reason after a `#`.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Final, NamedTuple

_FOLDER: Final = Path(__file__).parents[2] / "surface"
_RELEASED: Final = _FOLDER / "released.txt"
_CORRECTED: Final = _FOLDER / "corrected.txt"


class Fact(NamedTuple):
    subject: str
    detail: str
    version: str

    @property
    def line(self) -> str:
        return f"{self.version} {self.subject} → {self.detail}"

    @property
    def age(self) -> tuple[int, ...]:
        """A sort key that puts older releases first."""
        return tuple(int(number) for number in self.version.split("."))


def released() -> list[Fact]:
    """Return the facts of all releases."""
    if not _RELEASED.exists():
        return []
    found = (line.partition(" ") for line in _RELEASED.read_text().splitlines())
    return [Fact(*text.rsplit(" → ", 1), version) for version, _, text in found]


def corrected() -> set[str]:
    """Return the lines of `released.txt` that no longer hold."""
    return {line.partition("  # ")[0] for line in _CORRECTED.read_text().splitlines()}


def add_release(version: str, facts: Mapping[str, str]) -> None:
    """Record the facts of this release that no earlier release has."""
    known = released()
    there = {(fact.subject, fact.detail) for fact in known}
    new = [
        Fact(subject, detail, version)
        for subject, detail in facts.items()
        if (subject, detail) not in there
        and not _is_refusal(detail)
        and not _is_inherited(subject, facts)
    ]
    _RELEASED.write_text("".join(f"{fact.line}\n" for fact in sorted([*known, *new])))


def _is_refusal(detail: str) -> bool:
    """Return whether the detail is an HTTP error response (4xx or 5xx)."""
    return re.match(r"[45]\d\d ", detail) is not None


def _is_inherited(subject: str, facts: Mapping[str, str]) -> bool:
    """Return whether the class inherits this member from another listed class."""
    member = re.match(r"((?:[a-z]+\.)+)([A-Z]\w*)([.( ].+)", subject)
    if member is None:
        return False
    module, name, rest = member.groups()
    start = f"{module}{name} is a "
    bases = [other.removeprefix(start) for other in facts if other.startswith(start)]
    inherited = (f"{home}{base}{rest}" for home in (module, "client.") for base in bases)
    return any(facts.get(each) == facts[subject] for each in inherited)


def breaks(facts: Mapping[str, str]) -> Iterator[tuple[str, str]]:
    """Yield each line of `released.txt` that a build with these facts breaks, with the reason.

    A required argument that earlier callers do not pass is yielded too.
    """
    known = released()
    for fact in known:
        now = facts.get(fact.subject)
        if now is None:
            yield fact.line, "is gone"
        elif not _holds(fact.detail, now):
            yield fact.line, f"is now: {now}"
    newest_first = sorted(known, key=lambda fact: fact.age, reverse=True)
    since = {fact.subject: fact.version for fact in newest_first}
    for subject, now in facts.items():
        called_since = since.get(re.split(r"\(| --| argument ", subject)[0])
        is_known = called_since is None or since.get(subject) == called_since
        if now.endswith("needed") and not is_known and not _is_inherited(subject, facts):
            yield f"{subject} → {now}", f"is needed, and callers of {called_since} do not know it"


def _holds(released: str, now: str) -> bool:
    """Return whether `now` is compatible: it may only add a position or a default to `released`."""
    (where, _, need), (where_now, _, need_now) = (each.partition(", ") for each in (released, now))
    return where in (where_now, "by name") and need in (need_now, "needed")
