"""The options `contains` and `ignore_case` of reads, tails and searches."""

from __future__ import annotations

from dataclasses import dataclass

from ...common.contains import contains_of
from ..errors import Refused
from ..record import Record


@dataclass(frozen=True, slots=True)
class TextFilter:
    """Text that the values of a call's records must contain."""

    contains: str
    ignore_case: bool

    def query(self) -> dict[str, int | str | bytes | None]:
        """Return the filter as query parameters for a `Call`."""
        return {"contains": self.contains, "ignore_case": 1 if self.ignore_case else None}

    def apply(self, records: list[Record]) -> list[Record]:
        """Filter records in the client, for a node that has refused the filter as unknown."""
        matches = contains_of(self.contains, self.ignore_case).matches
        return [record for record in records if matches(record.value)]

    @staticmethod
    def is_unknown(refusal: Refused) -> bool:
        """Return whether a node before 0.4.0 refused the filter; newer ones accept what is sent."""
        return refusal.facts.get("field") in ("contains", "ignore_case")


def text_filter(contains: object, ignore_case: object) -> TextFilter | None:
    """Check the two options; return None without `contains`. Raises TypeError, ValueError."""
    if contains is None:
        return None
    if not isinstance(contains, bytes | str):
        raise TypeError(f"contains: expected bytes or str, got {type(contains).__name__}")
    text = contains if isinstance(contains, str) else contains.decode(errors="surrogateescape")
    try:
        contains_of(text, False)
    except ValueError as error:
        raise ValueError(f"contains: {error}") from None
    return TextFilter(text, bool(ignore_case))
