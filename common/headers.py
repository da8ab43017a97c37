"""Record headers that do not fit a `dict[str, str]`: binary or null values, and repeated names.

Kafka's header values may be bytes or null, and a name may repeat. Such headers are stored as a
mapping all the same: bytes that are not UTF-8 show as `\\xff`, null as "", a repeated name with its
last value. One more header, `cute-header-list`, has all pairs in order, as JSON:

    {"hop": "b", "cute-header-list": '[["hop","a"],["hop","b"]]'}

Nodes and clients that do not know that header store, merge and send it like any other. It is used
only while the mapping matches it: if such a client has changed a header, the mapping wins.

Any client can write that header, and JSON can spell a lone surrogate, which UTF-8 cannot encode. A
list that has one is ignored too: every name and text that this module returns is encodable.
"""

from __future__ import annotations

import base64
import json
from collections.abc import Mapping, Sequence
from typing import Final, TypeAlias

from .signals import has_handler_arguments

HEADER_LIST: Final = "cute-header-list"
HeaderList: TypeAlias = Sequence[tuple[str, str | bytes | None]]
"""Header names and values in order; a value is text, bytes that are not UTF-8, or None."""
_SLICE: Final = 4096
"""The most header pairs or characters converted per call, to limit how long the GIL is held."""
_to_json: Final = json.JSONEncoder(ensure_ascii=False, separators=(",", ":")).encode
_ESCAPES: Final = {0xDC00 + byte: f"\\x{byte:02x}" for byte in range(0x80, 0x100)}


class HeadersView(dict[str, str]):
    """A lossy view of a record's headers as a mapping; `pairs` has them in full."""

    def __init__(self, pairs: HeaderList) -> None:
        super().__init__((name, _display_value(value)) for name, value in pairs)
        self.pairs = pairs


def to_mapping(pairs: object) -> dict[str, str]:
    """Return (name, value) pairs as a dict, or as `HeadersView` if a dict would be lossy.

    Bytes may be given in their JSON form, `{"b64": …}`. Raises TypeError, ValueError.
    """
    if not isinstance(pairs, Sequence):
        raise TypeError(f"header_list: expected a list of pairs, got {type(pairs).__name__}")
    listed = [_checked_pair(pair) for pair in pairs]
    texts = {name: value for name, value in listed if isinstance(value, str)}
    return texts if len(texts) == len(listed) else HeadersView(listed)


def merge_headers(headers: Mapping[str, str] | None, pairs: object) -> dict[str, str]:
    """Return a record's headers from `pairs`, checking that `headers`, if given, agrees.

    Raises ValueError if the two differ, and what `to_mapping` raises.
    """
    found = to_mapping(pairs)
    if headers and headers != found:
        raise ValueError("header_list: does not match headers; give only one of the two")
    return found


def to_pairs(headers: Mapping[str, str]) -> HeaderList:
    """Return headers as pairs: the original ones, or the mapping's items if it was modified."""
    if isinstance(headers, HeadersView) and headers == HeadersView(headers.pairs):
        return headers.pairs
    return list(headers.items())


def to_stored[M: Mapping[str, str]](headers: M) -> M | dict[str, str]:
    """Return headers as they are stored and sent: with HEADER_LIST where it is needed."""
    if not isinstance(headers, HeadersView):
        return headers
    return {**headers, HEADER_LIST: f"[{list_items(headers.pairs)}]"}


def list_items(pairs: HeaderList) -> str:
    """Return header pairs as the JSON of a HEADER_LIST value, without the outer brackets."""
    slices = (pairs[at : at + _SLICE] for at in range(0, len(pairs), _SLICE))
    return ",".join([_to_json(pairs_to_json(some))[1:-1] for some in slices])


def escape_bytes(data: bytes) -> str:
    """Return `data` as text, with `\\xff` for a byte that is not UTF-8."""
    if len(data) <= _SLICE:
        return data.decode(errors="backslashreplace")
    # That error handler is called for each byte, and holds the GIL for seconds on megabytes.
    text = data.decode(errors="surrogateescape")
    return "".join(text[at : at + _SLICE].translate(_ESCAPES) for at in range(0, len(text), _SLICE))


def _flat_object(members: list[tuple[str, object]]) -> dict[str, object]:
    """Refuse nesting even in a member that a duplicate hides: Pythons differ in their limit."""
    if len(members) > 1 and any(isinstance(value, list | dict) for _, value in members):
        raise ValueError("expected base64 text, got an array or an object")
    return dict(members)


_from_json: Final = json.JSONDecoder(object_pairs_hook=_flat_object).decode


def from_stored(headers: Mapping[str, str]) -> Mapping[str, str]:
    """Undo `to_stored`; a HEADER_LIST that does not match the mapping stays a plain header."""
    text = headers.get(HEADER_LIST)
    if text is None:
        return headers
    try:
        found = to_mapping(_from_json(text))
    except (TypeError, ValueError, RecursionError) as error:
        if has_handler_arguments(error):
            raise
        return headers
    is_list = isinstance(found, HeadersView) and {**found, HEADER_LIST: text} == headers
    return found if is_list else headers


def pairs_to_json(pairs: HeaderList) -> list[tuple[str, str | dict[str, str] | None]]:
    """Return header pairs in their JSON form: bytes become `{"b64": …}`."""
    return [
        (name, {"b64": base64.b64encode(value).decode()} if isinstance(value, bytes) else value)
        for name, value in pairs
    ]


def _checked_pair(pair: object) -> tuple[str, str | bytes | None]:
    if not isinstance(pair, list | tuple) or len(pair) != 2 or not isinstance(pair[0], str):
        raise TypeError(f"header_list: expected (name, value) pairs, got {pair!r}")
    name, value = _text(pair[0]), pair[1]
    if isinstance(value, dict) and [*value] == ["b64"]:
        value = base64.b64decode(value["b64"], validate=True)
    if isinstance(value, bytes | bytearray | memoryview):
        try:
            return name, str(value, "utf-8")
        except UnicodeDecodeError:
            return name, bytes(value)
    if value is None or isinstance(value, str):
        return name, None if value is None else _text(value)
    raise TypeError(
        f"header_list: expected text, bytes or None for {name!r}, got {type(value).__name__}"
    )


def _text(text: str) -> str:
    """Return `text` as an exact str: the encoders refuse subclasses. Raises ValueError."""
    try:
        text.encode()
    except UnicodeEncodeError:
        raise ValueError(f"header_list: {text!r:.100} contains a lone surrogate") from None
    return str.__str__(text)


def _display_value(value: str | bytes | None) -> str:
    if isinstance(value, bytes):
        return escape_bytes(value)
    return value or ""
