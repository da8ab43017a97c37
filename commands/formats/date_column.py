"""The order of day, month and year in the dates of one input, such as 1/2/2026."""

from __future__ import annotations

from typing import Final

from cute_logger.common.units import normalize_text, quote_short
from cute_logger.common.written_dates import DateOrder, is_dotted, readings

ORDER_TEXTS: Final[dict[DateOrder, str]] = {
    "dmy": "day first",
    "mdy": "month first",
    "ymd": "year first",
}
_TEXT_MAX: Final = 100


class DateColumn:
    """The dates of one field. The first date that is valid in only one order sets it for all."""

    def __init__(self, order: DateOrder | None = None) -> None:
        self.order = order

    def rewrite(self, text: str) -> str:
        """Return a date of three numbers as ISO 8601, and other text as it is.

        Raises ValueError if the date is ambiguous, or invalid in the column's order.
        """
        if text[:4].isdigit() or len(text) > _TEXT_MAX:
            return text
        short = normalize_text(text)
        found = readings(short)
        if not found:
            return text
        order = self.order or _evident_order(short, found)
        if order is None:
            return _only_meaning(text, found)
        if order not in found:
            raise ValueError(
                f"expected a date with the {ORDER_TEXTS[order]}, got {quote_short(text)};"
                " --date-order sets the order"
            )
        self.order = order
        return found[order]


def _evident_order(short: str, found: dict[DateOrder, str]) -> DateOrder | None:
    """Return the order that a date shows by its form or by its numbers; None if it shows none."""
    if is_dotted(short):
        return "dmy"
    return next(iter(found)) if len(found) == 1 else None


def _only_meaning(text: str, found: dict[DateOrder, str]) -> str:
    """Return the meaning of a date such as 1/1/2026. Raises ValueError if it has several."""
    days = [*dict.fromkeys(iso.partition(" ")[0] for iso in found.values())]
    if len(days) > 1:
        raise ValueError(
            f"{quote_short(text)} is not a valid time without an order, since it can mean"
            f" {' or '.join(days)}: add --date-order {' or '.join(found)}"
        )
    return next(iter(found.values()))
