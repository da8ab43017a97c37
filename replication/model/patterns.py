"""Cached patterns that select streams (`common/patterns.py`)."""

from __future__ import annotations

from functools import lru_cache
from typing import Final

from ...common.patterns import Patterns as Patterns

_short_patterns: Final = lru_cache(1024)(Patterns)
_long_patterns: Final = lru_cache(8)(Patterns)


def compile_patterns(text: str) -> Patterns:
    """Return cached `Patterns`: compiling takes longer than reading a page of records.

    A list of streams may have a megabyte, so only a few long ones are kept.
    """
    return _short_patterns(text) if len(text) <= 1000 else _long_patterns(text)
