"""Suggestions for mistyped names."""

from __future__ import annotations

import itertools
from collections.abc import Iterable
from functools import lru_cache

_MEANT = {
    **dict.fromkeys(("reverse", "reversed", "desc", "descending", "sort", "direction"), "order"),
    **dict.fromkeys(("from", "start"), "offset"),
    **dict.fromkeys(("to", "end", "stop"), "until"),
    **dict.fromkeys(("count", "max", "size"), "limit"),
    "since": "timestamp",
}
"""Parameter names common in other APIs, mapped to their equivalents in this API."""
_ALIKE = 0.6
"""Minimum similarity for a likely typo; about that of one wrong letter out of four."""
_KNOWN_MAX = 1000
"""Limit on the names that are compared; the known ones may be the fields of a user's line."""
_CACHED_CHARS_MAX = 32


def closest_name(name: str, known: Iterable[str]) -> str | None:
    """Return the most similar known name, however dissimilar; None if `known` is empty."""
    names = sorted(itertools.islice(known, _KNOWN_MAX))
    if (meant := _MEANT.get(name[:100].lower())) in names:
        return meant
    parts = _parts(name)
    return max(names, key=lambda each: _similarity(parts, _parts(each)), default=None)


def is_similar(name: str, other: str) -> bool:
    """Return whether `name` is a likely typo of `other`, or another API's name for `other`."""
    is_alike = _similarity(_parts(name), _parts(other)) >= _ALIKE
    return is_alike or _MEANT.get(name.lower()) == other


def _similarity(these: frozenset[str], those: frozenset[str]) -> float:
    """Return Dice's coefficient: 1 for the same name, 0 for names that share no letter.

    It takes microseconds, where `difflib` takes a millisecond: refusing has to be cheap.
    """
    return 2 * len(these & those) / (len(these) + len(those))


def _parts(name: str) -> frozenset[str]:
    return _cached_parts(name) if len(name) <= _CACHED_CHARS_MAX else _ngrams(name[:100])


def _ngrams(name: str) -> frozenset[str]:
    """Return the letters and bigrams of the lowercased name, including start and end markers."""
    name = name.lower()
    ended = f"^{name}$"
    return frozenset((*name, *map("".join, itertools.pairwise(ended))))


_cached_parts = lru_cache(maxsize=256)(_ngrams)


def unknown_name_message(kind: str, name: str, known: Iterable[str]) -> str:
    """Return an error message for the unknown `name` that suggests the most similar known name."""
    hint = closest_name(name, known)
    if hint is None:
        return f"unknown {kind} {_truncate(name)}: none is accepted here"
    example = ", as in order=desc" if hint == "order" and name.lower() in _MEANT else ""
    return f"unknown {kind} {_truncate(name)}: the nearest known one is {_truncate(hint)}{example}"


def _truncate(name: str) -> str:
    return repr(name if len(name) <= 100 else name[:99] + "…")
