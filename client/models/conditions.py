"""Conditions that an append can have besides `if_offset`."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple, TypeAlias

TermValue: TypeAlias = str | bytes | float | bool | None
"""A value in a query. A str or bytes is exactly that text, and a number also its text."""
TermValues: TypeAlias = TermValue | Sequence[TermValue] | set[str] | frozenset[str]
QueryItem: TypeAlias = Sequence[tuple[str, TermValues]] | Mapping[str, TermValues]
"""Terms that a record must all match: each is the name of a secondary index with a value,
or with a list of alternative values. An item without terms matches every record.
"""


@dataclass(frozen=True, slots=True)
class Unchanged:
    """A condition of an append: `key` has no record after offset `since`; with -1, none at all.

    In an append by a topic's name, -1 without a `stream_id` covers all partitions, and any other
    condition raises PartitionRequired. In an append to a partition, it covers only that one.
    """

    key: bytes | str
    since: int
    stream_id: str | None = field(default=None, compare=False)
    """The id of the stream that was read; the condition fails on any other."""


@dataclass(frozen=True, slots=True)
class NoMatch:
    """A condition of an append: searching the secondary index `index` for `eq` finds no record
    after offset `after`; with -1, none at all.

    4711 and "4711" each conflict with both the number and the text. On a `value:` index, a JSON
    string such as '"ann"' conflicts with that text, with and without its quotes.

    In an append by a topic's name, -1 without a `stream_id` covers all partitions, and any other
    condition raises PartitionRequired. In an append to a partition, it covers only that one.
    """

    index: str
    eq: str | float | bool
    after: int
    stream_id: str | None = field(default=None, compare=False)
    """The id of the stream that was read; the condition fails on any other."""

    @staticmethod
    def any(
        *items: QueryItem | Sequence[QueryItem], after: int = -1, stream_id: str | None = None
    ) -> NoMatchAny:
        """Return the condition that no record after offset `after` matches any of the items.

        An item is a list of terms that must all match, such as `[("type", ["Joined", "Left"]),
        ("tag", "course:1")]`: the name of a secondary index, and a value or a list of alternatives.
        A str is exactly that text. On a topic, it covers partitions as `NoMatch` does.
        """
        return NoMatchAny(items, after, stream_id)


class Removal(NamedTuple):
    """The oldest records of a stream, which a query could not examine."""

    stream: str
    log_start_offset: int
    is_trim: bool
    """False if only the stream's retention removed them."""


@dataclass(frozen=True, slots=True)
class NoMatchAny:
    """A condition of an append, made by `NoMatch.any`: no record after `after` matches a query."""

    items: Sequence[QueryItem | Sequence[QueryItem]]
    after: int
    stream_id: str | None = field(default=None, compare=False)
    """The id of the stream that was read; the condition fails on any other."""
    _removal: Removal | None = field(default=None, compare=False, repr=False)
    """The removed records that the query lacked, if any."""
    _topic: tuple[str, int] | None = field(default=None, compare=False, repr=False)
    """The name and the number of partitions of a topic whose query no condition can guard."""


Condition: TypeAlias = Unchanged | NoMatch | NoMatchAny
