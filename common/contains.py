"""The filters `contains` and `excludes`: a search for text in a value, for clients and nodes.

A value matches if its bytes contain the text in UTF-8, as for `grep -F`. A value with JSON in it
also matches if it contains the text after its escape sequences are decoded, once. Ignoring case
compares the Unicode case foldings of both.
"""

from __future__ import annotations

import json
import re
from collections.abc import Sequence
from functools import lru_cache
from typing import Final

CONTAINS_CHARS_MAX: Final = 4096
EXCLUDES_MAX: Final = 32

_JSON: Final = re.compile(
    rb'\A(?:\xef\xbb\xbf)?\s*+(?:\[(?>[][{}\s,0-9.eE+-]|true|false|null|NaN|Infinity)*+)?"|\{\s*+"'
)
"""Matches in a value that begins as a JSON string or array, or has a JSON object anywhere."""
_NOT_AN_ESCAPE: Final = re.compile(r'\\(?!["/bfnrt]|u[0-9a-fA-F]{4})')
_BACKSLASH: Final = ord("\\")

_parse_json = json.JSONDecoder(strict=False).decode


class Contains:
    """A text to search for. Immutable, so requests and threads share it via `contains_filter`."""

    def __init__(self, text: str, *, ignore_case: bool) -> None:
        """Raises UnicodeEncodeError if `text` has surrogates."""
        self.ignore_case = ignore_case
        self.text = text.casefold() if ignore_case else text
        self.encoded = self.text.encode()

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Contains) and vars(self) == vars(other)

    def __hash__(self) -> int:
        return hash(self.text)

    def matches(self, value: bytes | None) -> bool:
        """Return whether a record's value contains the text; a tombstone never does."""
        if value is None:
            return False
        if not self.ignore_case or value.isascii():
            if (value.lower() if self.ignore_case else value).find(self.encoded) >= 0:
                return True
        elif self.text in value.decode(errors="surrogateescape").casefold():
            return True
        if _BACKSLASH not in value or not _JSON.search(value):
            return False
        text = _unescape_json(value.decode(errors="surrogateescape"))
        return self.text in (text.casefold() if self.ignore_case else text)


@lru_cache(maxsize=128)
def contains_filter(text: str, ignore_case: bool) -> Contains:  # a key of the cache
    """Return the filter for `text`. Raises ValueError if it is too long, or not UTF-8."""
    if len(text) > CONTAINS_CHARS_MAX:
        raise ValueError(f"expected at most {CONTAINS_CHARS_MAX} characters, got {len(text)}")
    try:
        return Contains(text, ignore_case=ignore_case)
    except UnicodeEncodeError:
        raise ValueError(f"expected text in UTF-8, got {text!r:.80}") from None


def excluded_text(text: str, ignore_case: bool) -> Contains:
    """Return the text that `excludes` rejects. Raises ValueError, also if it is empty."""
    if not text:
        raise ValueError("expected a text; an empty one would exclude every record with a value")
    return contains_filter(text, ignore_case)


def excluded_texts(texts: str | Sequence[str], ignore_case: bool) -> tuple[Contains, ...]:
    """Return the distinct texts of `excludes`, which has one or several. Raises ValueError."""
    distinct = [texts] if isinstance(texts, str) else dict.fromkeys(texts)
    if len(distinct) > EXCLUDES_MAX:
        raise ValueError(f"expected at most {EXCLUDES_MAX} texts, got {len(distinct)}")
    return tuple(excluded_text(text, ignore_case) for text in distinct)


def _unescape_json(text: str) -> str:
    """Decode JSON's escape sequences, by making one JSON string of the whole text."""
    text = _NOT_AN_ESCAPE.sub(r"\\u005c", text.replace("\\\\", "\\u005c"))
    decoded: str = _parse_json('"' + text.replace('\\"', '"').replace('"', '\\"') + '"')
    return decoded
