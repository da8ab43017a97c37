"""Patterns that choose streams, such as `orders-*,stock`.

`*` stands for any characters. A stream's partitions go with it, unless a pattern names partitions
itself (`orders@2`). The system's streams are chosen only by a pattern that begins with `_`.

A group's position in the one order of some streams is kept under their patterns with `@` in front,
`@orders-*,stock`, which is the name of no stream.
"""

from __future__ import annotations

import fnmatch
import re
from functools import lru_cache
from typing import Final

from .partitions import whole_of

ORDER_MARK: Final = "@"


class Patterns:
    def __init__(self, text: str) -> None:
        """Take patterns that are separated by commas."""
        self.text = text
        given = text.split(",")
        self.names = frozenset(each for each in given if "*" not in each)
        """The patterns that are plain names."""
        wild = [
            ("" if each.startswith("_") else "(?!_)") + fnmatch.translate(each)
            for each in given
            if "*" in each
        ]
        self._wild = re.compile("|".join(wild) or "(?!)")

    def match(self, name: str) -> bool:
        return self._match(name) or ("@" in name and self._match(whole_of(name)))

    def _match(self, name: str) -> bool:
        return name in self.names or self._wild.match(name) is not None


patterns_of = lru_cache(64)(Patterns)
"""`Patterns`, cached: compiling them takes longer than reading a page."""


def is_order(name: str) -> bool:
    """Return whether the name in a group's position stands for the one order of some streams."""
    return name.startswith(ORDER_MARK)
