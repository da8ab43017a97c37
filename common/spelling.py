"""Similarity of names, for suggestions after a typo."""

from __future__ import annotations

import itertools
from functools import lru_cache

ALIKE = 0.6
"""Minimum similarity for a likely typo; about that of one wrong letter out of four."""
_CACHED_CHARS_MAX = 32


def similarity(these: frozenset[str], those: frozenset[str]) -> float:
    """Return Dice's coefficient: 1 for the same name, 0 for names that share no letter.

    It takes microseconds, where `difflib` takes a millisecond: refusing has to be cheap.
    """
    return 2 * len(these & those) / (len(these) + len(those))


def parts_of(name: str) -> frozenset[str]:
    return _cached_parts(name) if len(name) <= _CACHED_CHARS_MAX else _ngrams(name[:100])


def _ngrams(name: str) -> frozenset[str]:
    """Return the letters and bigrams of the lowercased name, including start and end markers."""
    name = name.lower()
    ended = f"^{name}$"
    return frozenset((*name, *map("".join, itertools.pairwise(ended))))


_cached_parts = lru_cache(maxsize=256)(_ngrams)
