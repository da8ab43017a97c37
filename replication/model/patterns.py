"""Patterns that select streams (`common/patterns.py`), and the names of global orders.

A group's position in the global order of some streams is kept under their patterns with `@` in
front, `@orders-*,stock`, which is never a stream's name.
"""

from __future__ import annotations

from functools import lru_cache
from typing import Final

from ...common.patterns import Patterns as Patterns

ORDER_MARK: Final = "@"


patterns_of = lru_cache(1024)(Patterns)
"""A cached `Patterns` constructor: compiling takes longer than reading a page of records."""


def is_order(name: str) -> bool:
    """Return whether `name` denotes a global order (`@` and patterns) rather than a stream."""
    return name.startswith(ORDER_MARK)
