"""The query format of searches and conditions: an OR of items, each an AND of terms."""

from __future__ import annotations

import base64
import math
from collections.abc import Iterable
from itertools import chain
from typing import Annotated, Final, TypeAlias

import msgspec
from msgspec import UNSET, Meta, UnsetType

from ...replication.model.types import AskedItems, RequestedTerm
from ...storage.indexes.values import TermType
from .names import checked_index
from .nulls import Absent
from .problems import invalid

ITEMS_MAX: Final = 100
TERMS_MAX: Final = 16
"""Maximum number of terms joined by AND in one item of a query."""
VALUES_MAX: Final = 100
"""Maximum number of values in one term's `in` list."""
VALUES_IN_ALL_MAX: Final = 2_000
"""Limit on the values in one search or append: each is parsed on the event loop and looked up."""


class Base64(msgspec.Struct, forbid_unknown_fields=True):
    """Bytes that are not UTF-8, which a key may be."""

    b64: str
    """The bytes, in base64."""


TermValue: TypeAlias = str | int | float | bool | Base64 | None


class Term(msgspec.Struct, forbid_unknown_fields=True):
    """The records for which a secondary index has the value `eq`, or one of those `in` a list.

    `"4711"` matches the string, and `4711` both the number and that string; with the `type`
    `json`, only the number. Keys and headers are strings.
    """

    index: str
    """Name of a secondary index."""
    eq: TermValue | UnsetType = UNSET
    """The value to match."""
    among: (
        Annotated[list[TermValue], Meta(min_length=1, max_length=VALUES_MAX)] | UnsetType | Absent
    ) = msgspec.field(name="in", default=UNSET)
    """The values to match, instead of `eq`; any one of them matches."""
    type: TermType | UnsetType | Absent = UNSET
    """The type of the values, as in a search for one value; for strings, by default `text`."""


Item: TypeAlias = Annotated[list[Term], Meta(max_length=TERMS_MAX)]
Items: TypeAlias = Annotated[list[Item], Meta(min_length=1, max_length=ITEMS_MAX)]


def parse_items(items: Items, field: str) -> AskedItems:
    """Validate the query in the body's `field`; convert it for the replica. Raises Problem."""
    check_size([items], field)
    return [
        [_convert_term(term, f"{field}[{number}][{nth}]") for nth, term in enumerate(item)]
        for number, item in enumerate(items)
    ]


def check_size(queries: Iterable[Items], field: str) -> None:
    """Raise Problem if the queries exceed VALUES_IN_ALL_MAX values; an empty item counts as one."""
    count = 0
    for item in chain.from_iterable(queries):
        count += sum(len(term.among) if term.among else 1 for term in item) or 1
        if count > VALUES_IN_ALL_MAX:
            raise invalid(field, f"expected at most {VALUES_IN_ALL_MAX} values in total")


def _convert_term(term: Term, field: str) -> RequestedTerm:
    if (term.eq is UNSET) == (not term.among):
        raise invalid(f"{field}.eq", "specify exactly one of eq and in")
    given = [term.eq] if term.eq is not UNSET else term.among or []
    index = checked_index(f"{field}.index", term.index)
    return RequestedTerm(index, [_encode_typed(each, term.type or None, field) for each in given])


def _encode_typed(value: TermValue, type_: TermType | None, field: str) -> tuple[bytes, TermType]:
    """Encode a term's value as bytes with its type; `type_` is the term's, if it has one."""
    if isinstance(value, Base64):
        try:
            return base64.b64decode(value.b64, validate=True), "text"
        except ValueError as error:
            raise invalid(field, f"b64 is not base64: {error}") from error
    if isinstance(value, float) and not math.isfinite(value):
        raise invalid(field, "expected a finite number")
    if isinstance(value, str):
        return value.encode(), type_ or "text"
    return msgspec.json.encode(value), "json" if type_ == "json" else "auto"
