"""Positions in a topic that a reader derives from the records that it has seen."""

from __future__ import annotations

from dataclasses import dataclass
from itertools import takewhile

from ...common.partitions import stored_name
from ..models.streams import Page
from ..record import Record


@dataclass(frozen=True, slots=True)
class Place:
    """A position in a topic's commit order, as a bound of a range.

    Unlike a cursor, it says nothing about what a reader has had, and cannot be stored.
    """

    topic_id: str | None
    began: int
    """Raft index at which the place was found. Earlier removals of records are not gaps."""
    index: int
    """Raft index of the entry in which it lies."""
    offsets: dict[str, int]
    """The first offset after it in that entry, by the partitions' stored names. Without any, the
    place is the entry's end.
    """


def place_after_entry(page: Page, index: int) -> Place:
    """Return the end of a Raft entry, in the topic of `page`."""
    return Place(page.stream_id, page.index, index, {})


def place_before(page: Page, records: list[Record], later: Place | None) -> Place:
    """Return the place before the last of `records`, with which a descending `page` begins.

    `later` is the place at which the page begins, if that can be inside of an entry.
    """
    index = records[-1].index or 0
    offsets = dict(later.offsets) if later is not None and later.index == index else {}
    in_entry = [*takewhile(lambda each: each.index == index, reversed(records))]
    offsets |= {stored_name(each.stream or ""): each.offset or 0 for each in reversed(in_entry)}
    return Place(page.stream_id, page.index, index, offsets)
