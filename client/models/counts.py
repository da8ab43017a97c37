"""Counts of records, and the pages from which they are added up."""

from __future__ import annotations

import base64
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Any, NamedTuple, TypeAlias

import msgspec
from msgspec import UNSET, UnsetType

from .decoding import convert_response

CountValue: TypeAlias = str | bytes | int | float | bool | None


class Count(NamedTuple):
    """The number of records in one bucket of time that have one value."""

    time: int | None
    """Start of the bucket, in ms since the epoch; None without `step`."""
    value: CountValue
    """Value of the field `by`; bytes for a text that is not UTF-8."""
    records: int
    is_missing: bool = False
    """True for the records that lack the field `by`. Their `value` is None, like that of `null`."""


@dataclass(frozen=True, slots=True)
class Counts:
    """The result of a count."""

    entries: list[Count]
    """The counts that are above 0, ordered by time and then by descending number of records."""

    @property
    def total(self) -> int:
        """Sum of the entries. With an array as `by`, a record counts once for each element."""
        return sum(entry.records for entry in self.entries)


class CountSums:
    """The sums of partial counts."""

    def __init__(self) -> None:
        self._sums: dict[tuple[int | None, CountValue, bool, bool], int] = {}

    def __len__(self) -> int:
        return len(self._sums)

    def add(self, entries: Iterable[Count]) -> None:
        for time, value, records, is_missing in entries:
            key = time, value, is_missing, isinstance(value, bool)  # True would equal 1
            self._sums[key] = self._sums.get(key, 0) + records

    def counts(self) -> Counts:
        entries = [
            Count(time, value, records, is_missing)
            for (time, value, is_missing, _), records in self._sums.items()
        ]
        entries.sort(key=lambda each: (each.time or 0, -each.records, repr(each.value)))
        return Counts(entries)


class _Entry(msgspec.Struct):
    count: int
    time: int | None = None
    value: str | int | float | bool | UnsetType | None = UNSET
    value_b64: str | None = None


class CountPage(msgspec.Struct):
    """A node's page of partial counts."""

    counts: list[_Entry]
    cursor: str | None
    index: int
    stream: str
    log_start_offset: int

    def entries(self, *, has_field: bool) -> list[Count]:
        return [
            Count(each.time, base64.b64decode(each.value_b64), each.count)
            if each.value_b64 is not None
            else Count(each.time, None, each.count, has_field)
            if each.value is UNSET
            else Count(each.time, each.value, each.count)
            for each in self.counts
        ]


def count_page_from(shape: Any) -> CountPage:
    return convert_response(CountPage, shape)
