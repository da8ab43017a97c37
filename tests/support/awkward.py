"""Hypothesis strategies for keys, values and headers that are valid but hard to decode.

A node accepts everything that is drawn here, so every reader has to cope with it.
"""

from __future__ import annotations

import json
from typing import Any, NamedTuple

import msgpack
from hypothesis import strategies as st

from cute_logger.common.headers import HEADER_LIST, to_mapping, to_stored

ODD_JSON = [
    b"NaN",
    b"Infinity",
    b"-Infinity",
    b"1e999",
    b"-1e999",
    b"1e-999",
    b"-0.0",
    b"18446744073709551616",
    b"9" * 400,
    b"-" + b"9" * 5_000,
    rb'"\ud83d"',
    rb'"\ude00\ud83d x"',
    rb'"\ud83d\ude00"',
    rb'"\u0000"',
    rb'"]}\"\\"',
    b'"\xff\xc3"',
    b'"\xed\xa0\xbd"',
    b'"a\tb\nc"',
    b'{"a":1,"a":2}',
    rb'{"\ud83d":NaN}',
    b'{"id":"decoy","tags":["decoy"]}',
    b"[" * 70 + b"]" * 70,
    b"[" * 3_000 + b"]" * 3_000,
    b'{"a":' * 3_000 + b"NaN" + b"}" * 3_000,
]
"""JSON items that some encoder writes and some decoder rejects or misreads."""
ODD_MSGPACK = [
    msgpack.packb(float("nan")),
    msgpack.packb(float("inf")),
    msgpack.packb(2**64 - 1),
    msgpack.packb({1: 2, None: 3}),
    msgpack.packb(msgpack.ExtType(5, b"x")),
    msgpack.packb(msgpack.Timestamp(2**62, 0)),
    msgpack.packb({"id": "decoy"}),
    b"\xd4\xff\x00",  # a timestamp of the wrong length
    b"\xa2\xff\xc3",  # a string that is not UTF-8
    b"\xa3\xed\xa0\xbd",
    b"\x81\x80\x01",  # a map as a key
    b"\x82\xa1a\x01\xa1a\x02",
    b"\x91" * 70 + b"\x01",
    b"\x91" * 3_000 + b"\x01",
]
"""Msgpack items that some encoder writes and some decoder rejects or misreads."""
ODD_HEADER_LISTS = [
    r'[["tags","\ud83d"],["tags","x"]]',
    r'[["\ud83d","a"],["tags","x"]]',
    r'[["tags","[\"\\ud83d\"]"],["tags","x"]]',
    r'[["tags",{"b64":"\ud83d"}],["tags","x"]]',
    '[["tags",{"b64":"7aC9"}],["tags","x"]]',
    '[["tags","\\u0061"],["tags","x"]]',
    '[["tags",NaN],["tags","x"]]',
    '[["tags",' + "9" * 5_000 + '],["tags","x"]]',
    '[["tags",null],["tags","x"]]',
    '[["cute-header-list","[]"],["tags","a"],["tags","x"]]',
    "[" * 3_000 + "]" * 3_000,
    "[]",
    '""',
    "",
]
"""Values of `cute-header-list` that a client may write beside the header `tags: x`."""
ODD_HEADER_VALUES = [
    r'["\ud83d","a"]',
    '["a",NaN,1e999,["b"]]',
    '["a",' + "[" * 3_000 + "]" * 3_000 + "]",
    "NaN",
    "1e999",
    "-1",
    "9" * 30,
    "9" * 5_000,
    "²",
    "٣",
    "0001-01-01T00:00:00+23:59",
    "9999-12-31T23:59:59-23:59",
]
"""Header values that are hard to parse as an array, a number or a time."""
BOM = b"\xef\xbb\xbf"

texts = st.sampled_from(
    ["", "a", "b", "ü", "😀", "\0", "\r\n", "\u2028", "\\", '"', "\ufeff", "\\ud83d", "x" * 479]
) | st.text(max_size=6)
"""Valid Unicode strings, often with characters that need escaping."""
keys = (
    texts.map(str.encode)
    | st.sampled_from([b"\xff", b"\xed\xa0\xbd", b"\0\xff", b"x" * 479 + b"\0z", b"x" * 600])
    | st.binary(max_size=6)
)
"""Record keys, the empty one included; never None."""
scalars = (
    st.none()
    | st.booleans()
    | st.integers(-(2**63), 2**64 - 1)
    | st.floats(allow_nan=False, allow_infinity=False)
    | texts
)
"""Values of an indexed field that JSON and msgpack both represent exactly."""


class Document(NamedTuple):
    """A JSON or msgpack value with known fields `id` and `tags`, among hard-to-decode ones."""

    data: bytes
    id: Any
    """The scalar that an index on `value:/id` has to find."""
    tags: list[Any]
    """The scalars that an index on `value:/tags/*` has to find."""


@st.composite
def documents(draw: st.DrawFn, fields: st.SearchStrategy[Any] = scalars) -> Document:
    """Draw a JSON or msgpack object whose `id` and `tags` come from `fields`."""
    own = {"id": draw(fields), "tags": draw(st.lists(fields, max_size=3))}
    is_json, is_ascii = draw(st.booleans()), draw(st.booleans())

    def pack(item: Any) -> bytes:
        return json.dumps(item, ensure_ascii=is_ascii).encode() if is_json else msgpack.packb(item)

    odd = draw(st.lists(st.sampled_from(ODD_JSON if is_json else ODD_MSGPACK), max_size=2))
    members = [(pack(name), pack(item)) for name, item in own.items()]
    members += [(pack("other"), item) for item in odd]
    if draw(st.booleans()):
        members.append((rb'"\ud83d"' if is_json else b"\x07", pack(0)))
    members = draw(st.permutations(members))
    if is_json:
        data = b"{" + b", ".join(name + b": " + item for name, item in members) + b"}"
        data = draw(st.sampled_from([b"", b" \n", BOM])) + data
    else:
        data = bytes([0x80 + len(members)]) + b"".join(name + item for name, item in members)
    return Document(data, own["id"], own["tags"])


opaque_values = st.sampled_from(
    [b"", b"\xff\xfe", b"a\r\n\nb", b'{"id":', *(each for each in ODD_JSON if b"decoy" not in each)]
) | (texts.map(str.encode))
"""Record values without a member `id` or `tags`."""
values = documents().map(lambda document: document.data) | opaque_values | st.binary(max_size=12)
"""Any record value; never None."""

header_names = st.sampled_from(["tags", "h", "tags[]", "", "ü", "a\nb"])
header_values = texts | st.sampled_from(ODD_HEADER_VALUES) | st.lists(texts).map(json.dumps)
header_pairs = st.lists(
    st.tuples(header_names, header_values | st.sampled_from([None, b"\xff", b"\xed\xa0\xbd"])),
    max_size=4,
)
"""Headers as Kafka clients and `header_list` give them: names repeat, values are bytes or None."""
plain_headers = st.dictionaries(header_names, header_values, max_size=3)
"""Headers without `cute-header-list`, which every reader returns unchanged."""
forged_headers = st.sampled_from(ODD_HEADER_LISTS).map(
    lambda text: {"tags": "x", HEADER_LIST: text}
)
"""Headers with a `cute-header-list` that the client wrote itself."""
headers = (
    plain_headers | forged_headers | header_pairs.map(lambda pairs: to_stored(to_mapping(pairs)))
)
"""Any headers in their stored form, a mapping of text."""
