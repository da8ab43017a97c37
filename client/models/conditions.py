"""Conditions that an append can have besides `if_offset`."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple, TypeAlias

from ..record import Record

TermValue: TypeAlias = str | bytes | float | bool | None
"""A value in a query. A str or bytes is exactly that text, and a number also its text."""
TermValues: TypeAlias = TermValue | Sequence[TermValue] | set[str] | frozenset[str]
QueryItem: TypeAlias = Sequence[tuple[str, TermValues]] | Mapping[str, TermValues]
"""Terms that a record must all match: each is the name of a secondary index with a value,
or with a list of alternative values. An item without terms matches every record.
"""


@dataclass(frozen=True, slots=True, init=False)
class Unchanged:
    """A condition of an append: a key has no newer record, in any partition.

    `Unchanged(record)` holds while a record that was read is the last of its key. It fails once
    that record is gone, also if the stream was recreated.

    `Unchanged(key, since)` holds while the key has no record after the offset `since`; with -1,
    none at all. In an append by a topic's name, an offset needs its partition as `stream`, or
    raises PartitionRequired.
    """

    key: bytes | str
    since: int
    stream_id: str | None = field(default=None, compare=False)
    """The id of the stream that was read; the condition fails on any other."""
    stream: str | None = None
    """The partition to which `since` belongs; by default, that which the append names."""
    _record: Record | None = field(default=None, compare=False, repr=False)

    def __init__(
        self,
        key: Record | bytes | str,
        since: int | None = None,
        stream_id: str | None = None,
        stream: str | None = None,
        _record: Record | None = None,
    ) -> None:
        if isinstance(key, Record):
            if since is not None or stream is not None:
                raise TypeError("with a Record, omit since and stream: the record has both")
            if key.key is None or key.offset is None:
                raise ValueError("Unchanged: expected a record that was read, and has a key")
            _record = key
            key, since, stream = _record.key, _record.offset, _record.stream
        elif since is None:
            raise TypeError("Unchanged: expected a record that was read, or a key and since")
        assign = object.__setattr__  # the class is frozen
        assign(self, "key", key)
        assign(self, "since", since)
        assign(self, "stream_id", stream_id)
        assign(self, "stream", stream)
        assign(self, "_record", _record)


@dataclass(frozen=True, slots=True)
class NoMatch:
    """A condition of an append: searching the secondary index `index` for `eq` finds no record
    after offset `after`; with -1, none at all.

    4711 and "4711" each conflict with both the number and the text. On a `value:` index, a JSON
    string such as '"ann"' conflicts with that text, with and without its quotes.

    It covers all partitions of a topic. An offset belongs to the partition that the append names,
    and raises PartitionRequired with the topic's name: use the `condition` of a `query` there.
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
    _partition: str | None = field(default=None, repr=False)
    """The partition to which `after` belongs, in the condition of a topic's query."""
    _after_index: int | None = field(default=None, repr=False)
    """The Raft index that takes the place of `after`, in the condition of a topic's query."""
    _topic: tuple[str, int] | None = field(default=None, compare=False, repr=False)
    """The name and the number of partitions of a topic whose nodes cannot guard its query."""


Condition: TypeAlias = Unchanged | NoMatch | NoMatchAny
