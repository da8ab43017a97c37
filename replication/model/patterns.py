"""Patterns that select streams (`common/patterns.py`), and the names of global orders.

A group's position in the global order of some streams is kept under their patterns with `@` in
front, `@orders-*,stock`, which is never a stream's name.
"""

from __future__ import annotations

from functools import lru_cache
from typing import Final

from ...common.patterns import Patterns as Patterns

ORDER_MARK: Final = "@"


_short_patterns: Final = lru_cache(1024)(Patterns)
_long_patterns: Final = lru_cache(8)(Patterns)


def compile_patterns(text: str) -> Patterns:
    """Return cached `Patterns`: compiling takes longer than reading a page of records.

    A list of streams may have a megabyte, so only a few long ones are kept.
    """
    return _short_patterns(text) if len(text) <= 1000 else _long_patterns(text)


def is_global_order(name: str) -> bool:
    """Return whether `name` denotes a global order (`@` and patterns) rather than a stream."""
    return name.startswith(ORDER_MARK)
