"""Patterns that select streams, such as `orders-*,stock`.

`*` stands for any characters. A stream's partitions are included, unless a pattern names partitions
itself: `orders@2`, and `orders@0` for the first. The system's streams are selected only by a
pattern that begins with `_`.
"""

from __future__ import annotations

import fnmatch
import re
from collections.abc import Callable

from .partitions import EVERY_PARTITION, is_bare, public_name, topic_of


class Patterns:
    def __init__(self, text: str) -> None:
        """Parse comma-separated patterns."""
        self.text = text
        given = text.split(",")
        self.names = frozenset(each for each in given if "*" not in each)
        """The patterns that contain no wildcard."""
        wild = [
            ("" if each.startswith("_") else "(?!_)")
            + fnmatch.translate(each + EVERY_PARTITION if is_bare(each) else each)
            for each in given
            if "*" in each
        ]
        self._wild = re.compile("|".join(wild) or "(?!)")

    def match(self, name: str) -> bool:
        whole, partition = topic_of(name), public_name(name)
        return whole in self.names or partition in self.names or bool(self._wild.match(partition))

    def may_match(self, prefix: str) -> bool:
        """Return False if no stream whose name begins with `prefix` can match."""
        for pattern in self.text.split(","):
            head, star, _ = topic_of(pattern).partition("*")
            if head.startswith(prefix) or (star and prefix.startswith(head)):
                return True
        return False


def group_matcher(text: str) -> Callable[[str], bool]:
    """Return the test for comma-separated patterns of groups; a leading `_` is not special."""
    given = text.split(",")
    names = {pattern for pattern in given if "*" not in pattern}
    wild = "|".join(fnmatch.translate(pattern) for pattern in given if "*" in pattern)
    match = re.compile(wild or "(?!)").match
    return lambda name: name in names or bool(match(name))
