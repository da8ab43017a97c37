"""Conditions that an append can have besides `if_offset`."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TypeAlias


@dataclass(frozen=True, slots=True)
class Unchanged:
    """A condition of an append: `key` has no record after offset `since`; with -1, none at all."""

    key: bytes | str
    since: int


@dataclass(frozen=True, slots=True)
class NoMatch:
    """A condition of an append: searching the secondary index `index` for `eq` finds no record
    after offset `after`; with -1, none at all.

    As in a search, a str matches text and an int matches a number. On a `value:` index a str that
    is a JSON string, such as '"ann"', loses its quotes: pass `json.dumps(text)` for users' input.
    """

    index: str
    eq: str | float | bool
    after: int


Condition: TypeAlias = Unchanged | NoMatch
