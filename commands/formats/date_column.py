"""The order of day, month and year in the dates of one input, such as 1/2/2026."""

from __future__ import annotations

from typing import Final

from cute_logger.common.units import normalize_text, quote_short
from cute_logger.common.written_dates import (
    DateOrder,
    has_long_year,
    is_dotted,
    named_readings,
    readings,
)

ORDER_TEXTS: Final[dict[DateOrder, str]] = {
    "dmy": "day first",
    "mdy": "month first",
    "ymd": "year first",
}
_TEXT_MAX: Final = 100


class DateColumn:
    """The dates of one field. The first date that is valid in only one order sets it for all.

    A year of two digits comes first, and a dotted date has the month first, only in a given order:
    otherwise an invalid date such as 31/04/26, or a time such as 10.15.30, would set the order.
    """

    def __init__(self, order: DateOrder | None = None) -> None:
        self.order = order
        self._given_order = order

    def rewrite(self, text: str) -> str:
        """Return a date whose meaning depends on the order as ISO 8601, and other text as it is.

        Raises ValueError if the date is ambiguous, or invalid in the column's order.
        """
        if text[:4].isdigit() or len(text) > _TEXT_MAX:
            return text
        short = normalize_text(text)
        if self.order is not None:
            found = readings(short, [self.order])
            if found and self.order in self._allowed_orders(short):
                return found[self.order]
        found = readings(short)
        if not found and self._given_order == "ymd":
            found = named_readings(short)
        if not found:
            return text
        allowed = self._allowed_orders(short)
        order = self.order or _evident_order(short, found, allowed)
        if order is None:
            return _only_meaning(text, found, allowed)
        if order not in found:
            raise ValueError(
                f"expected a date with the {ORDER_TEXTS[order]}, got {quote_short(text)};"
                " --date-order sets the order"
            )
        if order not in allowed:
            raise _order_needed(text, found)
        self.order = order
        return found[order]

    def _allowed_orders(self, short: str) -> set[DateOrder]:
        if self._given_order is not None:
            return {self._given_order}
        return {"dmy"} if is_dotted(short) else {"dmy", "mdy"}


def _evident_order(
    short: str, found: dict[DateOrder, str], allowed: set[DateOrder]
) -> DateOrder | None:
    """Return the order that a date shows by its form or by its numbers; None if it shows none."""
    if is_dotted(short) and has_long_year(short):
        return "dmy"
    first, *others = found
    return first if first in allowed and not others else None


def _only_meaning(text: str, found: dict[DateOrder, str], allowed: set[DateOrder]) -> str:
    """Return the meaning of a date such as 1/1/2026. Raises ValueError if it needs an order."""
    if len({*found.values()}) > 1 or allowed.isdisjoint(found):
        raise _order_needed(text, found)
    return next(iter(found.values()))


def _order_needed(text: str, found: dict[DateOrder, str]) -> ValueError:
    days = dict.fromkeys(iso.partition(" ")[0] for iso in found.values())
    return ValueError(
        f"{quote_short(text)} is not a valid time without an order, since it can mean"
        f" {' or '.join(days)}: add --date-order {' or '.join(found)}"
    )
