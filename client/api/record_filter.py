"""The options `contains`, `ignore_case`, `where` and `level` of reads, tails and searches."""

from __future__ import annotations

from dataclasses import dataclass

from ...common.contains import contains_filter
from ..errors import Refused
from ..record import Record, utf8

NEEDS_NEWER_NODES = "Filters by fields and counts require nodes of 0.5.0 or later."


@dataclass(frozen=True, slots=True)
class RecordFilter:
    """The text that a call's records must contain, and the fields that they must have."""

    contains: str | None
    ignore_case: bool
    where: str | None = None
    level: str | None = None

    def fields(self) -> dict[str, str | bool]:
        """Return the filter as the fields of a request's body."""
        named = {"contains": self.contains, "where": self.where, "level": self.level}
        given: dict[str, str | bool] = {k: text for k, text in named.items() if text is not None}
        return given | ({} if self.contains is None else {"ignore_case": self.ignore_case})

    def query(self) -> dict[str, int | str | bytes | None]:
        """Return the filter as query parameters for a `Call`."""
        return {**self.fields(), "ignore_case": 1 if self.ignore_case else None}

    def can_fall_back(self, refusal: Refused) -> bool:
        """Return whether the client can `apply` a filter that a node refused as unknown.

        That holds for `contains`, which nodes before 0.4.0 lack. A filter by fields is never left
        out: the refusal gets a note instead.
        """
        field = refusal.facts.get("field")
        if self.where is None and self.level is None:
            return field in ("contains", "ignore_case")
        if field in self.fields() and refusal.detail.startswith(f"{field}: unknown "):
            refusal.add_note(NEEDS_NEWER_NODES)
        return False

    def apply(self, records: list[Record]) -> list[Record]:
        """Filter records in the client, after `can_fall_back` has returned True."""
        assert self.contains is not None
        matches = contains_filter(self.contains, self.ignore_case).matches
        return [record for record in records if matches(record.value)]


def record_filter(
    contains: object, ignore_case: object, where: object = None, level: object = None
) -> RecordFilter | None:
    """Check the options; return None if none filters. Raises TypeError, ValueError."""
    if contains is None and where is None and level is None:
        return None
    text = None if contains is None else _checked_contains(contains)
    is_folded = text is not None and bool(ignore_case)
    return RecordFilter(text, is_folded, checked_text("where", where), checked_text("level", level))


def _checked_contains(contains: object) -> str:
    if not isinstance(contains, bytes | str):
        raise TypeError(f"contains: expected bytes or str, got {type(contains).__name__}")
    text = contains if isinstance(contains, str) else contains.decode(errors="surrogateescape")
    try:
        contains_filter(text, False)
    except ValueError as error:
        raise ValueError(f"contains: {error}") from None
    return text


def checked_text(name: str, text: object) -> str | None:
    """Return an optional argument that nodes parse. Raises TypeError, ValueError."""
    if text is None:
        return None
    if not isinstance(text, str):
        raise TypeError(f"{name}: expected str, got {type(text).__name__}")
    return utf8(name, text).decode()
