"""Patterns that select streams, such as `orders-*,stock`.

`*` stands for any characters. A stream's partitions are included, unless a pattern names partitions
itself: `orders@2`, and `orders@0` for the first. The system's streams are selected only by a
pattern that begins with `_`.

A group's position in the global order of some streams is kept under their patterns with `@` in
front, `@orders-*,stock`, which is never a stream's name.
"""

from __future__ import annotations

import fnmatch
import re
from functools import lru_cache
from typing import Final

from .partitions import split_partition, whole_of

ORDER_MARK: Final = "@"


class Patterns:
    def __init__(self, text: str) -> None:
        """Parse comma-separated patterns."""
        self.text = text
        given = text.split(",")
        self.names = frozenset(each for each in given if "*" not in each)
        """The patterns that contain no wildcard."""
        wild = [
            ("" if each.startswith("_") else "(?!_)")
            + fnmatch.translate(each if "@" in each else f"{each}@*")
            for each in given
            if "*" in each
        ]
        self._wild = re.compile("|".join(wild) or "(?!)")

    def match(self, name: str) -> bool:
        whole, number = split_partition(name)
        partition = f"{whole}@{number}"
        return whole in self.names or partition in self.names or bool(self._wild.match(partition))

    def may_match(self, prefix: str) -> bool:
        """Return False if no stream whose name begins with `prefix` can match."""
        for pattern in self.text.split(","):
            head, star, _ = whole_of(pattern).partition("*")
            if head.startswith(prefix) or (star and prefix.startswith(head)):
                return True
        return False


_short_patterns: Final = lru_cache(1024)(Patterns)
_long_patterns: Final = lru_cache(8)(Patterns)


def patterns_of(text: str) -> Patterns:
    """Return cached `Patterns`: compiling takes longer than reading a page of records.

    A list of streams may have a megabyte, so only a few long ones are kept.
    """
    return _short_patterns(text) if len(text) <= 1000 else _long_patterns(text)


def is_order(name: str) -> bool:
    """Return whether `name` denotes a global order (`@` and patterns) rather than a stream."""
    return name.startswith(ORDER_MARK)
