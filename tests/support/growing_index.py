"""Test helpers that build an index in steps; `python -m support.growing_index FOLDER` runs all."""

from __future__ import annotations

import sys

from cute_logger.storage.indexes.tree_entries import entry
from cute_logger.storage.indexes.value_tree import ValueIndex

BACKFILLED = (300, 600)
"""The end offsets of the backfill's commits."""
LIVE = (700, 800)
"""The end offsets of the commits after the backfill."""


def open_index(folder: str, *, backfill: bool = False) -> ValueIndex:
    return ValueIndex.open(folder, b"me", backfill=backfill)


def grow(index: ValueIndex, end: int) -> None:
    """Index the offsets from the index's current end up to `end`, cycling through ten values."""
    entries = [entry(b"\5%03d\0\0" % (n % 10), n) for n in range(index.through, end)]
    index.add(sorted(entries), end, (1, end))


def check(index: ValueIndex, step: int = 100) -> None:
    """Run the index's integrity check to completion; raises BadIndex on damage."""
    walk = index.begin_check()
    while not index.check(walk, step):
        pass


def build(folder: str) -> None:
    index = open_index(folder, backfill=True)
    for end in BACKFILLED:
        grow(index, end)
    index.end_backfill()
    for end in LIVE:
        grow(index, end)
    index.close()


if __name__ == "__main__":
    build(sys.argv[1])
