"""Parsing of a command-line query, such as `level=error,fatal service=mail or tag=urgent`."""

from __future__ import annotations

import json
import os
import re
from collections.abc import Mapping, Sequence
from contextlib import suppress

import click
import msgspec

from cute_logger.client.models.conditions import TermValue

Words = list[list[tuple[str, str]]]
"""A parsed query: a list of alternatives, each a list of (index name, values as typed) pairs."""

_VALUE = re.compile(r'("(?:[^"\\]|\\.)*"|[^,]*)(?:,|\Z)', re.DOTALL)
_scalars: msgspec.json.Decoder[TermValue] = msgspec.json.Decoder(str | int | float | bool | None)


def items_of(words: Sequence[str]) -> Words:
    """Split a query at each `or` into groups of INDEX=VALUE terms. Raises UsageError."""
    items: Words = [[]]
    for word in words:
        index, is_term, values = word.partition("=")
        if is_term:
            items[-1].append((index, values))
        elif word.lower() == "or":
            items.append([])
        elif word.lower() != "and":
            raise click.UsageError(f"expected INDEX=VALUE or the word `or`, got {word!r}")
    if not all(items):
        raise click.UsageError("`or` must be between terms such as INDEX=VALUE")
    return items


def values_of(typed: str, *, is_json: bool, is_text: bool, is_list: bool) -> list[TermValue]:
    """Parse the value part of an INDEX=VALUE term.

    With `is_text` it is one literal string. Otherwise, with `is_list`, it is split at commas
    outside quotes, as in `a,b,"c,d"`.
    """
    if is_text:
        return [_text(typed)]
    if not is_list:
        return [_value(typed, is_json=is_json)]
    values: list[TermValue] = []
    for found in _VALUE.finditer(typed):
        values.append(_value(found[1], is_json=is_json or found[1].startswith('"')))
        if found.end(1) == len(typed):
            break
    return values


def _value(typed: str, *, is_json: bool) -> TermValue:
    """Return `typed` as a JSON scalar if `is_json` and it parses as one; else as text."""
    if is_json:
        with suppress(msgspec.DecodeError, UnicodeError):
            return _scalars.decode(typed)
    return _text(typed)


def _text(typed: str) -> str | bytes:
    try:
        typed.encode()
    except UnicodeEncodeError:
        return os.fsencode(typed)
    return typed


def described(
    items: Sequence[Sequence[tuple[str, Sequence[TermValue]]]], sources: Mapping[str, str]
) -> str:
    """Return a query in words, with each value as it was understood."""

    def term(index: str, values: Sequence[TermValue]) -> str:
        return f"{' or '.join(map(_shown, values))} in {sources[index]}"

    return "; or ".join(", and ".join(term(*each) for each in item) for item in items)


def _shown(value: TermValue) -> str:
    shown = json.dumps(value, ensure_ascii=False, default=repr)
    if isinstance(value, str | bytes):
        return shown
    return f"{'the number ' if type(value) in (int, float) else ''}{shown} (for text, use --text)"
