"""The filter `contains`: a search for text in a record's value, shared by clients and nodes.

A value matches if its bytes contain the text in UTF-8, as for `grep -F`. A value with JSON in it
also matches if it contains the text after its escape sequences are decoded, once. Ignoring case
compares the Unicode case foldings of both.
"""

from __future__ import annotations

import json
import re
from functools import cache, lru_cache
from typing import Final

CONTAINS_CHARS_MAX: Final = 4096

_JSON: Final = re.compile(
    rb'\A\s*+(?:\[(?:[][{}\s,0-9.eE+-]|true|false|null|NaN|Infinity)*+)?"|\{\s*+"'
)
"""Matches in a value that begins as a JSON string or array, or has a JSON object anywhere."""
_NOT_AN_ESCAPE: Final = re.compile(r'\\(?!["/bfnrt]|u[0-9a-fA-F]{4})')
_SHORT_ESCAPES: Final = dict(zip('"\\/\b\f\n\r\t', '"\\/bfnrt', strict=True))
_BACKSLASH: Final = ord("\\")
_ASCII: Final = bytes(range(128))
_ANCHOR_CHARS: Final = range(3, 64)
"""Lengths of a useful anchor. Shorter ones occur everywhere, and longer ones exclude no more."""
_STEP_BYTES: Final = 1 << 16

_parse_json = json.JSONDecoder(strict=False).decode


class Contains:
    """A text to search for. Immutable, so requests and threads share it through `contains_of`."""

    def __init__(self, text: str, *, ignore_case: bool) -> None:
        """Raises UnicodeEncodeError if `text` has surrogates."""
        self._ignore_case = ignore_case
        self._text = text.casefold() if ignore_case else text
        self._bytes = self._text.encode()
        self._head = self._text[: _ANCHOR_CHARS.stop]
        meanings = {char: char for char in self._head}
        if ignore_case:
            wanted = set(self._head)
            meanings |= {c: fold for c, fold in _foldings().items() if not wanted.isdisjoint(fold)}
        self._cases = {c.encode(): fold for c, fold in meanings.items() if c != fold and c > "\x7f"}
        """The folding of each other case of the head's characters, beyond ASCII."""
        self._escapes: dict[bytes, str] = {}
        """The characters that an escape sequence may stand for, by the bytes after its backslash.

        A surrogate pair is represented by its first half.
        """
        for char, meaning in meanings.items():
            for escape in {f"u{char.encode('utf-16-be')[:2].hex()}", _SHORT_ESCAPES.get(char)}:
                if escape is not None:
                    key = escape.encode()
                    self._escapes[key] = self._escapes.get(key, "") + meaning
        choices = b"|".join(map(re.escape, self._escapes))
        self._find_escapes = re.compile(rb"\\(?=((?i:%b)))" % choices).findall

    def matches(self, value: bytes | None) -> bool:
        """Return whether a record's value contains the text; a tombstone never does."""
        if value is None:
            return False
        if not self._ignore_case or value.isascii():
            if (value.lower() if self._ignore_case else value).find(self._bytes) >= 0:
                return True
        elif self._text in value.decode(errors="surrogateescape").casefold():
            return True
        if _BACKSLASH not in value or not _JSON.search(value):
            return False
        text = _unescaped(value.decode(errors="surrogateescape"))
        return self._text in (text.casefold() if self._ignore_case else text)

    def anchors(self, data: bytes) -> tuple[bytes, list[bytes]]:
        """Prepare a byte search of `data`, which holds many values among other bytes.

        Returns data of the same length, and the *anchors* that occur in it: every matching value
        has one of them. This spares most records the much slower `matches`.
        """
        if self._ignore_case:
            data = data.lower()
        anchors = [self._bytes]
        if spellings := self._spellings(data):
            varying = {*"".join(spellings.values())}.intersection(self._head)
            fixed = re.split(f"[{re.escape(''.join(sorted(varying)))}]", self._head)
            if len(longest := max(fixed, key=len)) >= _ANCHOR_CHARS.start:
                anchors = [longest.encode()]
            else:
                char = max(varying)
                anchors = [char.encode(), *(each for each in spellings if char in spellings[each])]
        return data, [anchor for anchor in anchors if data.find(anchor) >= 0]

    def _spellings(self, data: bytes) -> dict[bytes, str]:
        """Return the escapes and other cases of the head's characters that occur in `data`."""
        found: dict[bytes, str] = {}
        if self._escapes and _BACKSLASH in data:
            for at in range(0, len(data), _STEP_BYTES):
                for each in set(self._find_escapes(data, at, at + _STEP_BYTES + len("uXXXX"))):
                    found[b"\\" + each] = self._escapes[each.lower()]
        if self._cases:
            text = data.translate(None, _ASCII)
            found |= {each: fold for each, fold in self._cases.items() if text.find(each) >= 0}
        return found


@lru_cache(maxsize=128)
def contains_of(text: str, ignore_case: bool) -> Contains:  # a key of the cache
    """Return the filter for `text`. Raises ValueError if it is too long, or not UTF-8."""
    if len(text) > CONTAINS_CHARS_MAX:
        raise ValueError(f"expected at most {CONTAINS_CHARS_MAX} characters, got {len(text)}")
    try:
        return Contains(text, ignore_case=ignore_case)
    except UnicodeEncodeError:
        raise ValueError(f"expected text in UTF-8, got {text!r:.80}") from None


def _unescaped(text: str) -> str:
    """Decode JSON's escape sequences, by making one JSON string of the whole text."""
    text = _NOT_AN_ESCAPE.sub(r"\\u005c", text.replace("\\\\", "\\u005c"))
    decoded: str = _parse_json('"' + text.replace('\\"', '"').replace('"', '\\"') + '"')
    return decoded


@cache
def _foldings() -> dict[str, str]:
    """Return the case folding of every character that has one; all are in the first two planes."""
    return {char: fold for char in map(chr, range(0x20000)) if (fold := char.casefold()) != char}
