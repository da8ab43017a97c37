"""The items of a query, in their wire form."""

from __future__ import annotations

import base64
import math
from collections.abc import Mapping, Sequence, Set

from ..parameters.arguments import checked_index

_EXPECTED = 'expected a list of terms such as [("type", ["Joined"]), ("tag", "course:1")]'


def packed_items(items: Sequence[object]) -> list[list[dict[str, object]]]:
    """Return the `any` field of a query request. The items may be given separately or as one list.

    Raises TypeError, ValueError.
    """
    if len(items) == 1 and isinstance(only := items[0], list | tuple) and _holds_items(only):
        items = only
    if not items:
        raise ValueError("a query needs at least one item; [] is the item that matches all records")
    return [[_packed_term(*term) for term in _terms_of(item)] for item in items]


def encodable_term(text: str) -> str | bytes:
    """Return a search term unchanged or, if it contains surrogates (which UTF-8 cannot encode), as
    the bytes that an index on JSON values stores for it.
    """
    try:
        text.encode()
    except UnicodeEncodeError:
        # JSON reads two surrogates that make a pair as one character.
        paired = text.encode("utf-16", "surrogatepass").decode("utf-16", "surrogatepass")
        return paired.encode(errors="surrogatepass")
    return text


def _holds_items(given: Sequence[object]) -> bool:
    return bool(given) and not any(isinstance(each, str) or _is_term(each) for each in given)


def _is_term(term: object) -> bool:
    return isinstance(term, list | tuple) and len(term) == 2 and isinstance(term[0], str)


def _terms_of(item: object) -> Sequence[tuple[object, object]]:
    if isinstance(item, Mapping):
        return list(item.items())
    if not isinstance(item, list | tuple) or not all(map(_is_term, item)):
        raise TypeError(f"item: {_EXPECTED}, got {item!r:.100}")
    return item


def _packed_term(index: object, values: object) -> dict[str, object]:
    name = checked_index(index)
    if not isinstance(values, list | tuple | Set):
        return {"index": name, "eq": _packed_value(name, values)}
    if not values:
        raise ValueError(f"{name}: an empty list matches nothing; leave the term out to match all")
    # Sorted, since a cursor fits only the same query, and a set's order differs between processes.
    listed = sorted(values, key=repr) if isinstance(values, Set) else values
    return {"index": name, "in": [_packed_value(name, value) for value in listed]}


def _packed_value(name: str, value: object) -> object:
    if isinstance(value, str):
        value = encodable_term(str.__str__(value))  # exactly a str, also of an enum
    if isinstance(value, bytes):
        try:
            return value.decode()
        except UnicodeDecodeError:
            return {"b64": base64.b64encode(value).decode()}
    if value is None or isinstance(value, bool | str):
        return value
    if isinstance(value, int) and -(2**63) <= value < 2**64:
        return int(value)
    if isinstance(value, float) and math.isfinite(value):
        return float(value)
    if isinstance(value, int | float):
        raise ValueError(f"{name}: expected a finite 64-bit number, got {value}")
    raise TypeError(f"{name}: expected str, bytes, a number or None, got {type(value).__name__}")
