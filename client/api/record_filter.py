"""The options `contains`, `excludes`, `ignore_case`, `where` and `level` of all scans."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass

from ...common.contains import contains_filter, excluded_text, excluded_texts
from ...common.where import parse_where
from ..errors import Refused
from ..protocol import wire
from ..record import Record, utf8

NEEDS_NEWER_NODES = "Filters by fields and counts require nodes of 0.5.0 or later."
NEEDS_0_8_NODES = "Comparisons and `excludes` require nodes of 0.8.0 or later."
NEEDS_0_9_NODES = "Comparisons with ~ and several `excludes` require nodes of 0.9.0 or later."
_ONLY_EQUALITIES = ("NAME!=VALUE or the word", "the only operators")
"""Phrases with which nodes that lack comparisons refuse one."""


@dataclass(frozen=True, slots=True)
class RecordFilter:
    """The texts that a call's records must and must not contain, and their wanted fields."""

    contains: str | None
    ignore_case: bool
    where: str | None = None
    level: str | None = None
    excludes: str | tuple[str, ...] | None = None
    """A tuple only for several texts, which older nodes refuse."""

    def fields(self) -> dict[str, str | tuple[str, ...] | bool]:
        """Return the filter as the fields of a request's body."""
        texts = {"contains": self.contains, "excludes": self.excludes}
        named = texts | {"where": self.where, "level": self.level}
        given: dict[str, str | tuple[str, ...] | bool] = {
            k: text for k, text in named.items() if text is not None
        }
        has_text = not self.contains is self.excludes is None
        return given | ({"ignore_case": self.ignore_case} if has_text else {})

    def query(self) -> dict[str, wire.Parameter]:
        """Return the filter as query parameters for a `Call`."""
        return {**self.fields(), "ignore_case": 1 if self.ignore_case else None}

    def can_fall_back(self, refusal: Refused) -> bool:
        """Return whether the client can `apply` a filter that a node refused as unknown.

        That holds for `contains`, which nodes before 0.4.0 lack. No other filter is ever left
        out: the refusal gets a note instead.
        """
        if self.where is self.level is self.excludes is None:
            return refusal.facts.get("field") in ("contains", "ignore_case")
        self.explain(refusal)
        return False

    def explain(self, refusal: Refused) -> None:
        """Add a note to the refusal of a node that is too old for the filter."""
        field, detail = refusal.facts.get("field"), refusal.detail
        if self._needs_0_9(field, detail):
            refusal.add_note(NEEDS_0_9_NODES)
        elif field in self.fields() and detail.startswith(f"{field}: unknown "):
            refusal.add_note(NEEDS_NEWER_NODES if self.excludes is None else NEEDS_0_8_NODES)
        elif {"<", ">"} & {*(self.where or "")} and any(p in detail for p in _ONLY_EQUALITIES):
            refusal.add_note(NEEDS_0_8_NODES)

    def _needs_0_9(self, field: object, detail: str) -> bool:
        if field == "excludes":  # the client has checked the texts themselves
            return isinstance(self.excludes, tuple)
        if field != "where" or not ("~<" in detail or "~>" in detail):
            return False
        try:
            parse_where(self.where or "")
        except ValueError:
            return False
        return True

    def apply(self, records: list[Record]) -> list[Record]:
        """Filter records in the client, after `can_fall_back` has returned True."""
        assert self.contains is not None
        matches = contains_filter(self.contains, self.ignore_case).matches
        return [record for record in records if matches(record.value)]


def record_filter(
    contains: object,
    ignore_case: object,
    where: object = None,
    level: object = None,
    excludes: object = None,
) -> RecordFilter | None:
    """Check the options; return None if none filters. Raises TypeError, ValueError."""
    if contains is excludes is where is level is None:
        return None
    excluded = _checked_excludes(excludes)
    return RecordFilter(
        _checked_search_text("contains", contains, contains_filter),
        bool(ignore_case) and not contains is excluded is None,
        checked_text("where", where),
        checked_text("level", level),
        excluded,
    )


def _checked_excludes(given: object) -> str | tuple[str, ...] | None:
    if isinstance(given, bytes | bytearray | str) or not isinstance(given, Sequence):
        return _checked_search_text("excludes", given, excluded_text)
    checked = (_checked_search_text("excludes", text, excluded_text) or "" for text in given)
    texts = tuple(dict.fromkeys(checked))
    try:
        excluded_texts(texts, False)
    except ValueError as error:
        raise ValueError(f"excludes: {error}") from None
    return texts[0] if len(texts) == 1 else texts or None


def _checked_search_text(
    name: str, given: object, parse: Callable[[str, bool], object]
) -> str | None:
    if given is None:
        return None
    if not isinstance(given, bytes | str):
        raise TypeError(f"{name}: expected bytes or str, got {type(given).__name__}")
    text = given if isinstance(given, str) else given.decode(errors="surrogateescape")
    try:
        parse(text, False)
    except ValueError as error:
        raise ValueError(f"{name}: {error}") from None
    return text


def checked_text(name: str, text: object) -> str | None:
    """Return an optional argument that nodes parse. Raises TypeError, ValueError."""
    if text is None:
        return None
    if not isinstance(text, str):
        raise TypeError(f"{name}: expected str, got {type(text).__name__}")
    return utf8(name, text).decode()
