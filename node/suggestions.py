"""Suggestions for mistyped names."""

from __future__ import annotations

import itertools
from collections.abc import Iterable

from ..common.spelling import ALIKE, parts_of, similarity

_MEANT = {
    **dict.fromkeys(("reverse", "reversed", "desc", "descending", "sort", "direction"), "order"),
    **dict.fromkeys(("from", "start"), "offset"),
    **dict.fromkeys(("to", "end", "stop"), "until"),
    **dict.fromkeys(("count", "max", "size"), "limit"),
    "since": "timestamp",
}
"""Parameter names common in other APIs, mapped to their equivalents in this API."""
_KNOWN_MAX = 1000
"""Limit on the names that are compared; the known ones may be the fields of a user's line."""


def closest_name(name: str, known: Iterable[str]) -> str | None:
    """Return the most similar known name, however dissimilar; None if `known` is empty."""
    names = sorted(itertools.islice(known, _KNOWN_MAX))
    if (meant := _MEANT.get(name[:100].lower())) in names:
        return meant
    parts = parts_of(name)
    return max(names, key=lambda each: similarity(parts, parts_of(each)), default=None)


def is_similar(name: str, other: str) -> bool:
    """Return whether `name` is a likely typo of `other`, or another API's name for `other`."""
    is_alike = similarity(parts_of(name), parts_of(other)) >= ALIKE
    return is_alike or _MEANT.get(name.lower()) == other


def unknown_name_message(kind: str, name: str, known: Iterable[str]) -> str:
    """Return an error message for the unknown `name` that suggests the most similar known name."""
    hint = closest_name(name, known)
    if hint is None:
        return f"unknown {kind} {_truncate(name)}: none is accepted here"
    example = ", as in order=desc" if hint == "order" and name.lower() in _MEANT else ""
    return f"unknown {kind} {_truncate(name)}: the nearest known one is {_truncate(hint)}{example}"


def _truncate(name: str) -> str:
    return repr(name if len(name) <= 100 else name[:99] + "…")
