"""A slow reference implementation of `contains`, written from the manual without product code."""

from __future__ import annotations

import json
import re

_ESCAPES = re.compile(r'(?:\\u[0-9a-fA-F]{4}|\\["\\/bfnrt])+')
_BEFORE_A_STRING = re.compile(rb"true|false|null|NaN|Infinity|[][{}\s,0-9.eE+-]")


def has_json(value: bytes) -> bool:
    before, quote, _ = value.removeprefix(b"\xef\xbb\xbf").lstrip().partition(b'"')
    is_array = before.startswith(b"[") and not _BEFORE_A_STRING.sub(b"", before)
    return bool(quote) and (not before or is_array or b'{"' in b"".join(value.split()))


def readings(value: bytes) -> list[str]:
    """Return the texts to search: the value itself and, if it contains JSON, its unescaped form."""
    text = value.decode(errors="surrogateescape")
    if not has_json(value):
        return [text]
    return [text, _ESCAPES.sub(lambda found: json.loads(f'"{found[0]}"'), text)]


def contains(value: bytes | None, text: str, *, ignore_case: bool = False) -> bool:
    fold = str.casefold if ignore_case else str
    return value is not None and any(fold(text) in fold(each) for each in readings(value))
