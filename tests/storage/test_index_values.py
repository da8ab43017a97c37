"""Extracting and ordering index values; no client input raises an exception."""

from __future__ import annotations

import json
import math
from decimal import Decimal
from itertools import pairwise
from unittest.mock import Mock

import msgpack
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from cute_logger.common.headers import HEADER_LIST, to_mapping, to_stored
from cute_logger.replication.streams.search.query import Term
from cute_logger.storage.batches.record import Record, StoredRecord, encode_records
from cute_logger.storage.indexes import documents
from cute_logger.storage.indexes import values as values_module
from cute_logger.storage.indexes.values import (
    FALSE,
    NULL,
    NUMBER,
    TEXT,
    TEXT_BYTES_MAX,
    TRUE,
    Value,
    encode,
    may_be_truncated,
    parse_literal,
    parse_source,
    to_value,
)
from support import awkward
from support.extent import extent

pytestmark = [pytest.mark.slow, pytest.mark.interpreter]


def record(value: bytes | None, key: bytes | None = None, **headers: str) -> StoredRecord:
    return StoredRecord(0, 0, key, value, headers)


def one(on: str, of: StoredRecord) -> Value | None:
    (value,) = parse_source(on).values(of) or [None]
    return value


numbers = st.one_of(
    st.integers(-(2**70), 2**70),
    st.integers(2**53 - 4, 2**53 + 4),
    st.floats(allow_nan=False),
    st.integers(-(2**1000), 2**1000),
)
found_values = st.one_of(
    st.sampled_from([Value(NULL, 0), Value(FALSE, 0), Value(TRUE, 0)]),
    numbers.map(lambda number: Value(NUMBER, number)),
    st.binary(max_size=6).map(lambda text: Value(TEXT, text)),
    st.text("\0\1a", max_size=4).map(lambda text: Value(TEXT, text.encode())),
)


@settings(max_examples=extent(60, 200))
@given(st.lists(found_values, max_size=20))
def test_encoded_bytes_sort_like_their_values(values: list[Value]) -> None:
    for low, high in pairwise(sorted(values)):
        assert (low == high) is (encode(low) == encode(high))
        assert encode(low) <= encode(high)
        assert encode(low) + b"\xff" * 8 < encode(high) or low == high


@settings(max_examples=100)
@given(st.binary(min_size=470, max_size=500), st.binary(max_size=500))
def test_long_texts_are_cut_and_keep_their_order(one: bytes, other: bytes) -> None:
    low, high = sorted((Value(TEXT, one), Value(TEXT, other)))
    assert encode(low) <= encode(high)
    assert len(encode(high)) <= TEXT_BYTES_MAX + 3
    assert may_be_truncated(low) or encode(low) != encode(high) or low == high


@pytest.mark.parametrize(
    ("on", "value", "found"),
    [
        ("value:/a", b'{"a": "x"}', Value(TEXT, b"x")),
        ("value:/a", b'{"a": 1.5}', Value(NUMBER, 1.5)),
        ("value:/a", b'{"a": null}', Value(NULL, 0)),
        ("value:/a", b'{"a": true}', Value(TRUE, 0)),
        ("value:/a", b'{"a": {}}', None),
        ("value:/a", b'{"a": []}', None),
        ("value:/a", b'{"b": 1}', None),
        ("value:/a/1/b", b'{"a": [0, {"b": 2}]}', Value(NUMBER, 2)),
        ("value:/a/01", b'{"a": [0, 1]}', None),
        ("value:/a/-", b'{"a": [0, 1]}', None),
        ("value:/a/9", b'{"a": [0, 1]}', None),
        ("value:/a~1b/c~0d", b'{"a/b": {"c~d": 3}}', Value(NUMBER, 3)),
        ("value:/", b'{"": 4}', Value(NUMBER, 4)),
        ("value:", b'"all of it"', Value(TEXT, b"all of it")),
        ("value:", b"no JSON", None),
        ("value:", b"", None),
        ("value:/a", msgpack.packb({"a": "x"}), Value(TEXT, b"x")),
        ("value:/a", msgpack.packb({"a": b"\xff"}), Value(TEXT, b"\xff")),
        ("value:/a", msgpack.packb({"a": float("nan")}), None),
        ("value:/a", msgpack.packb({"a": msgpack.Timestamp(1, 2)}), None),
        ("value:/a", msgpack.packb({1: 2}), None),
        ("value:/a", msgpack.packb({"a": 1}) + b"\0", None),
        ("value:/a", b'{"a": 123456789012345678901234567890}', Value(NUMBER, 10**30 // 81)),
    ],
)
def test_a_pointer_finds_a_scalar_or_nothing(on: str, value: bytes, found: Value | None) -> None:
    if found is not None and found.exact == 10**30 // 81:
        found = Value(NUMBER, 123456789012345678901234567890)
    assert one(on, record(value)) == found


def test_keys_and_headers_are_texts() -> None:
    assert one("key", record(b"v", b"\xff")) == Value(TEXT, b"\xff")
    assert one("key", record(b"v")) is None
    assert one("header:h:x", record(b"v", None, **{"h:x": "5"})) == Value(TEXT, b"5")
    assert one("header:h", record(None)) is None
    assert parse_source("key").parse(b"5") == Value(TEXT, b"5")


@pytest.mark.parametrize(
    "on", ["", "keys", "key:", "header", "header:", "value", "value:a", "value:/~2", "value:/~"]
)
def test_other_sources_are_refused(on: str) -> None:
    with pytest.raises(ValueError, match=r"expected|pointer"):
        parse_source(on)


def test_search_term_is_parsed_as_json_when_possible() -> None:
    for text, value in (
        (b"5", Value(NUMBER, 5)),
        (b'"5"', Value(TEXT, b"5")),
        (b"null", Value(NULL, 0)),
        (b"true", Value(TRUE, 0)),
        (b"abc", Value(TEXT, b"abc")),
        (b"[1]", Value(TEXT, b"[1]")),
        (b"1e999", Value(TEXT, b"1e999")),
        (b"\xff", Value(TEXT, b"\xff")),
        (b"", Value(TEXT, b"")),
    ):
        assert parse_literal(text) == value


ODD_JSON = [
    *awkward.ODD_JSON,
    b"[" * 200_000 + b"]" * 200_000,
    b'"' + b"x" * (2 << 20) + b'"',
    b"[nan, undefined, +1, .5, 0x1F,]",
    rb'"\x"',
]
ODD_MSGPACK = [*awkward.ODD_MSGPACK, b"\x91" * 200_000 + b"\x01", msgpack.packb(bytes(2 << 20))]


@pytest.mark.parametrize("other", ODD_JSON, ids=range(len(ODD_JSON)))
def test_another_json_field_does_not_hide_a_record(other: bytes) -> None:
    for shape in b'{"a": {"b": 1, "c": %s}}', awkward.BOM + b'{"c": %s, "a": {"b": 1}}':
        assert one("value:/a/b", record(shape % other)) == Value(NUMBER, 1)
    assert one("value:/1", record(b"[%s, 1]" % other)) == Value(NUMBER, 1)


@pytest.mark.parametrize("other", ODD_MSGPACK, ids=range(len(ODD_MSGPACK)))
def test_another_msgpack_field_does_not_hide_a_record(other: bytes) -> None:
    for value in b"\x82\xa1a\x01\xa1b" + other, b"\x82" + other + other + b"\xa1a\x01":
        assert one("value:/a", record(value)) == Value(NUMBER, 1)


@settings(max_examples=extent(100, 1000))
@given(awkward.documents())
def test_fields_are_found_among_awkward_ones(document: awkward.Document) -> None:
    stored = record(document.data)
    assert one("value:/id", stored) == to_value(document.id)
    assert list(parse_source("value:/tags/*").values(stored)) == [*map(to_value, document.tags)]


@pytest.mark.parametrize(
    ("field", "found"),
    [
        (b"NaN", None),
        (b"undefined", None),
        (b"Infinity", Value(NUMBER, math.inf)),
        (b"-1e999", Value(NUMBER, -math.inf)),
        (b"9" * 400, Value(NUMBER, 10**400 - 1)),
        (b"9" * 5_000, Value(NUMBER, Decimal("9" * 5_000))),
        (rb'"a\ud83d"', Value(TEXT, b"a\xed\xa0\xbd")),
        (b'"\xff\\ud83d\\ude00\\\\u0041"', Value(TEXT, b"\xff" + "😀\\u0041".encode())),
        (rb'1, "\u0061": 2, "b": NaN', Value(NUMBER, 2)),
    ],
    ids=range(9),
)
def test_an_awkward_value_in_the_indexed_field(field: bytes, found: Value | None) -> None:
    assert one("value:/a", record(b'{"a": %s}' % field)) == found


@pytest.mark.parametrize("term", [b"9" * 400, b"-" + b"9" * 5_000, rb'"\ud83d"'], ids=range(3))
def test_a_term_matches_the_field_that_is_spelled_like_it(term: bytes) -> None:
    assert one("value:/a", record(b'{"a": %s}' % term)) == parse_literal(term)


def test_integers_beyond_float64_share_the_entry_of_infinity() -> None:
    huge, largest = Value(NUMBER, 10**400), Value(NUMBER, 1.7976931348623157e308)
    assert encode(largest) < encode(huge) == encode(Value(NUMBER, math.inf))
    assert encode(Value(NUMBER, -(10**400))) == encode(Value(NUMBER, -math.inf))
    assert may_be_truncated(huge)
    assert not may_be_truncated(largest)


@pytest.mark.parametrize(
    "value",
    [b'{"a": 1', b'{"a": 1} x', b'{"a": 1 "b": 2}', b'{"a": 1, "b": [[]}', b'{"a": 1, "b": "}'],
)
def test_a_malformed_document_is_not_indexed(value: bytes) -> None:
    assert one("value:/a", record(value)) is None


NAMES = st.sampled_from(["a", "0", "*", 'ü"'])
TREES = st.recursive(
    awkward.scalars, lambda items: st.lists(items, max_size=3) | st.dictionaries(NAMES, items)
)


@settings(max_examples=extent(100, 2000))
@given(TREES, st.lists(st.lists(NAMES, max_size=3), min_size=4, max_size=8))
def test_the_scanners_agree_with_the_strict_decoders(
    tree: object, pointers: list[list[str]]
) -> None:
    forms = json.dumps(tree).encode(), json.dumps(tree, indent=1).encode(), msgpack.packb(tree)
    sources = [parse_source("value:" + "".join(f"/{part}" for part in each)) for each in pointers]
    strict = [source.values(record(form)) for source in sources for form in forms]
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(values_module, "DECODED_BYTES_MAX", 1)
        assert [source.values(record(form)) for source in sources for form in forms] == strict


def assert_bytes_do_not_rule_out(value: bytes, key: bytes | None, headers: dict[str, str]) -> None:
    body = encode_records([Record(value, key, headers)])
    for on in "key", "header:tags", "header:tags[]", "value:", "value:/id", "value:/tags/*":
        source, stored = parse_source(on), StoredRecord(0, 0, key, value, headers)
        assert all(Term(source, [each]).may_be_in(body) for each in source.values(stored))
        assert len(source.entries([stored])) <= len(source.values(stored))


@settings(max_examples=extent(100, 1000))
@given(awkward.values, awkward.keys, awkward.headers)
def test_the_byte_search_never_rules_out_a_match(
    value: bytes, key: bytes, headers: dict[str, str]
) -> None:
    assert_bytes_do_not_rule_out(value, key, headers)


def test_the_byte_search_sees_text_that_a_header_list_spells_in_base64() -> None:
    headers = {"tags": "x", HEADER_LIST: '[["tags",{"b64":"Z2lmdA=="}],["tags","x"]]'}
    assert Value(TEXT, b"gift") in parse_source("header:tags[]").values(record(b"", **headers))
    assert_bytes_do_not_rule_out(b"", None, headers)


@settings(max_examples=extent(100, 300))
@given(st.one_of(st.binary(max_size=40), st.text(max_size=20).map(json.dumps).map(str.encode)))
def test_no_value_raises(value: bytes) -> None:
    for on in ("value:", "value:/a", "value:/0/0"):
        found = one(on, record(value))
        assert found is None or encode(found)


@pytest.mark.parametrize(
    ("headers", "found"),
    [
        ({"tags": '["a", "b\\u00e4", "a"]'}, ["a", "bä", "a"]),
        ({"tags": "[]"}, []),
        ({"tags": "course:1"}, ["course:1"]),
        ({"tags": '["a"'}, ['["a"']),
        ({"tags": '[1.50, "x\\n", true, ["deep"], {"a": 1}]'}, ["1.50", "x\n", "true"]),
        ({"tags": "[" * 100_000 + "]" * 100_000}, ["[" * 100_000 + "]" * 100_000]),
        ({"tags[]": '["a"]', "other": "b"}, ['["a"]']),
        (to_stored(to_mapping([("tags", "a"), ("tags", None), ("tags", '["b"]')])), ["a", "b"]),
        ({"tags": '["a", NaN, x]'}, ["a", "NaN", '["a", NaN, x]']),
        ({"tags": '["a", "\\ud83d"]'}, ["a", "\ud83d", '["a", "\\ud83d"]']),
    ],
    ids=range(10),
)
def test_a_header_gives_the_elements_of_its_array(
    headers: dict[str, str], found: list[str]
) -> None:
    values = parse_source("header:tags[]").values(record(b"", None, **headers))
    assert list(values) == [Value(TEXT, each.encode(errors="surrogatepass")) for each in found]


@pytest.mark.parametrize("depth", [2, 500, 501, 900, 3_000, 20_000, 300_000])
@pytest.mark.parametrize(("opener", "closer"), [("[", "]"), ('{"]\\"}": ', "}")])
def test_values_of_a_deep_header_do_not_depend_on_the_interpreter(
    depth: int, opener: str, closer: str
) -> None:
    wide = '["[[["],' * 600
    header = f'["a", {wide} {opener * (depth - 1)}1{closer * (depth - 1)}, "b"]'
    values = parse_source("header:tags[]").values(record(b"", None, tags=header))
    assert [each.exact for each in values] == [b"a", b"b"] + [header.encode()] * (depth > 500)


@pytest.mark.parametrize(
    ("on", "document", "found"),
    [
        ("value:/tags/*", {"tags": ["a", 2, None, ["b"], {"c": 1}]}, ["a", 2, None]),
        ("value:/tags/*", {"tags": "a"}, ["a"]),
        ("value:/tags/*", {"tags": {"*": "a", "b": "c"}}, ["a"]),
        ("value:/tags/*", {"other": ["a"]}, []),
        ("value:/*/*", [["a"], ["b", "c"]], ["a", "b", "c"]),
        ("value:/lines/*/sku", {"lines": [{"sku": "a"}, {}, {"sku": 7}]}, ["a", 7]),
        ("value:/tags/*", {"tags": list(range(5_000))}, list(range(5_000))),
    ],
    ids=range(7),
)
def test_a_star_gives_every_element(on: str, document: object, found: list[object]) -> None:
    for value in (json.dumps(document).encode(), msgpack.packb(document)):
        assert list(parse_source(on).values(record(value))) == list(map(to_value, found))


def test_a_record_has_each_entry_once() -> None:
    tags = [1, 1.0, "a", "a", "x" * 500 + "1", "x" * 500 + "2"]
    entries = parse_source("value:/*").entries([record(json.dumps(tags).encode())])
    assert len(entries) == len(set(entries)) == 3


@pytest.mark.parametrize("element", ["é,]", 10**17, -0.25])
def test_plain_elements_of_a_large_array_are_scanned_in_runs(monkeypatch, element) -> None:
    monkeypatch.setattr(documents, "_token", Mock(wraps=documents._token))
    data = json.dumps([element] * 20_000, ensure_ascii=False).encode()
    assert [*map(to_value, documents.scan(data, ["*"]))] == [to_value(element)] * 20_000
    assert documents._token.call_count < 20


_SPELLINGS = (
    *(b"0", b"-0", b"-0.0", b"01", b"1.", b"0.1", b"1e3", b"9" * 18, b"9" * 20, b"0." + b"3" * 20),
    *(b'""', b'"a,"', b'"\\""', b'"\xff"', b'"', b"null", b"NaN", b"[1,2,]", b'{"a":1}', b""),
)


@given(st.lists(st.tuples(st.sampled_from(_SPELLINGS), st.sampled_from([b",", b" ,\n", b" "]))))
def test_runs_give_the_same_entries_as_single_elements(elements: list[tuple[bytes, bytes]]) -> None:
    data = b"[%b]" % b"".join(map(b"".join, elements))

    def scanned() -> object:
        try:
            return [*map(to_value, documents.scan(data, ["*"]))], documents.raw_elements(data)
        except ValueError:
            return None

    in_runs = scanned()
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(documents, "_plain_run", lambda *_: None)
        assert in_runs == scanned()
