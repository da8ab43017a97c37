"""The values of a query's terms as the client takes them, and the query in words."""

from __future__ import annotations

import json
import os
from collections.abc import Mapping
from contextlib import suppress

import msgspec

from cute_logger.client.models.conditions import TermValue
from cute_logger.common.where import Comparison, FieldTerm, Groups, WhereTerm

_scalars: msgspec.json.Decoder[TermValue] = msgspec.json.Decoder(str | int | float | bool | None)


def term_values(term: WhereTerm, source: str) -> list[TermValue]:
    """Return a term's values; on a JSON source, a bare one is a JSON scalar if it parses as one.

    A comparison has none.
    """
    if isinstance(term, Comparison):
        return []
    is_json = source.startswith("value:")
    return [
        _parse_bare_value(typed, is_json=is_json and not is_text) for typed, is_text in term.values
    ]


def keeps_spelling(term: FieldTerm, source: str) -> bool:
    """Return False if `term_values` would lose a number's text, as that of 1.50 or 1e3."""
    pairs = zip(term.values, term_values(term, source), strict=True)
    return all(
        isinstance(value, str | bytes) or msgspec.json.encode(value).decode() == typed.text
        for typed, value in pairs
    )


def _parse_bare_value(typed: str, *, is_json: bool) -> TermValue:
    if is_json:
        with suppress(msgspec.DecodeError, UnicodeError):
            return _scalars.decode(typed)
    try:
        typed.encode()
    except UnicodeEncodeError:
        return os.fsencode(typed)
    return typed


def describe_query(groups: Groups, sources: Mapping[str, str]) -> str:
    """Return a query in words, with each value as it was understood."""

    def describe_term(term: WhereTerm) -> str:
        if isinstance(term, Comparison):
            return f"a number {term.operator.lstrip('~')} {term.bound} in {sources[term.name]}"
        values = " or ".join(map(_format_value, term_values(term, sources[term.name])))
        return f"{'anything but ' * term.is_negated}{values} in {sources[term.name]}"

    return "; or ".join(", and ".join(map(describe_term, group)) for group in groups)


def _format_value(value: TermValue) -> str:
    return json.dumps(value, ensure_ascii=False, default=repr)
