from __future__ import annotations

import json
import tracemalloc
from typing import Any

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from cute_logger.node.http.bodies import JSON, MSGPACK, BodyTypes, decode_body
from cute_logger.node.http.handlers.cluster import MemberBody
from cute_logger.node.http.handlers.records import JsonAppend, MsgpackAppend, build_append
from cute_logger.node.http.handlers.streams import config_refusal
from cute_logger.node.requests.problems import Problem
from cute_logger.node.stream_settings import StreamConfigError, parse_stream_config
from cute_logger.storage.batches.record import Record, decode_records

APPEND = BodyTypes(JsonAppend, MsgpackAppend)


def decode(raw: bytes | str, content_type: str = JSON) -> Any:
    return decode_body(raw.encode() if isinstance(raw, str) else raw, content_type, APPEND)


def records_of(body: Any) -> list[Record]:
    return body.to_records(0, len(body.records))


def refused(raw: bytes | str, content_type: str = JSON) -> Problem:
    with pytest.raises(Problem) as problem:
        decode(raw, content_type)
    assert problem.value.code == "invalid_request"
    return problem.value


def pack(value: object) -> bytes:
    return msgspec.msgpack.encode(value)


@pytest.mark.parametrize(
    "raw",
    [
        b"{",
        b'{"records":[{"value":"a"}]} x',
        b'{"records":[{"value":NaN}]}',
        b'{"records":[{"value":"a","timestamp":Infinity}]}',
        b'{"records":[{"value":"\xff"}]}',
        b'{"records":[{"value":"\\ud800"}]}',
        b"\xef\xbb\xbf{}",
        b"[" * 100_000,
        b'{"records":' * 100_000,
        b'{"x":' + b"[" * 100_000,
    ],
)
def test_invalid_json_is_refused(raw) -> None:
    refused(raw)


@pytest.mark.parametrize(
    "raw",
    [
        b"\x81",
        b"\x81\xa7records",
        b"\x91" * 100_000,
        b"\x81\xa7records\x91\x81\xa5value" + b"\x91" * 100_000,
        b"\x81\xa7records\xdd\xff\xff\xff\xff",
        b"\x81\xa7records\x91\x82\xa5value\xc0\xa7headers\x81\xa1\xff\xa1a",
        b"\x81\x01\x02",
        b"\xc1",
    ],
)
def test_invalid_msgpack_is_refused(raw) -> None:
    refused(raw, MSGPACK)


@pytest.mark.parametrize(
    ("raw", "name"),
    [
        ('{"records":[{"value":"a","value":"b"}]}', "value"),
        ('{"records":[{"value":"a","v\\u0061lue":"b"}]}', "value"),
        ('{ "records" : [ { "value" : "a" , "value" : "b" } ] }', "value"),
        ('{"records":[{"value":"a"}],"records":[{"value":"b"}]}', "records"),
        ('{"records":[{"value":"a","headers":{"x":"1","x":"2"}}]}', "x"),
        ('{"records":[{"value":"a","headers":{"x\\\\":"1","x\\\\":"2"}}]}', "x\\"),
        ('{"records":[{"value":"\\":\\":","key":"k","key":"k"}]}', "key"),
        ('{"records":[{"value":"\\u0022","value":"a"}]}', "value"),
        ('{"records":[{"timestamp":1,"timestamp":1,"value":"\\u0022\\u0022"}]}', "timestamp"),
    ],
)
def test_duplicate_json_field_is_refused(raw, name) -> None:
    problem = refused(raw)
    assert problem.facts["field"] == name
    assert "duplicate" in problem.detail


@pytest.mark.parametrize(
    "value",
    ['{"a":1}', '":', '\\":', '\\\\":', 'a" :', "\n\t", "\\", '"', '{"a":{"a":{"a":1}}}'],
)
def test_a_value_may_look_like_json_itself(value) -> None:
    for indent in (None, 2):
        body = json.dumps({"records": [{"value": value, "headers": {value: value}}]}, indent=indent)
        assert records_of(decode(body))[0].value == value.encode()


HEADER_NAMES = st.text().filter(lambda name: not name.startswith("cute-"))
"""Hypothesis also draws the source's constants, and the values of reserved headers have rules."""


@given(st.lists(st.tuples(st.text(), st.dictionaries(HEADER_NAMES, st.text())), min_size=1))
def test_any_text_passes_through_json_and_msgpack(rows) -> None:
    body = {"records": [{"value": value, "headers": headers} for value, headers in rows]}
    wanted = [(value.encode(), headers) for value, headers in rows]
    for raw, content_type in (
        (json.dumps(body).encode(), JSON),
        (json.dumps(body, ensure_ascii=False, indent=1).encode(), JSON),
        (pack(body), MSGPACK),
    ):
        records = records_of(decode(raw, content_type))
        assert [(record.value, dict(record.headers)) for record in records] == wanted


@given(st.text(), st.text())
def test_a_repeated_header_is_found_however_it_is_written(name, value) -> None:
    once, twice = json.dumps(name), json.dumps(name, ensure_ascii=False)
    text = json.dumps(value)
    refused(f'{{"records":[{{"value":{text},"headers":{{{once}:{text},{twice}:{text}}}}}]}}')


def test_duplicate_msgpack_field_is_refused() -> None:
    twice = b"\x82\xa5value\xa1a\xa5value\xa1b"
    problem = refused(b"\x81\xa7records\x91" + twice, MSGPACK)
    assert problem.facts["field"] == "value"


def test_omitted_optional_field_does_not_hide_a_duplicate_field() -> None:
    form = BodyTypes(MemberBody)
    for raw in (
        b'{"id":"a","raft":"h:1","raft":"h:2"}',
        b'{"id":"a","raft":"h:1","raft":"h:2","role":"voter"}',
        b'{"id":"a","raft":"h:1","role":"voter","role":"learner"}',
    ):
        with pytest.raises(Problem, match="duplicate"):
            decode_body(raw, JSON, form)
    with pytest.raises(Problem, match="duplicate"):
        decode_body(b"\x83\xa2id\xa1a\xa4raft\xa1b\xa4raft\xa5abcde", MSGPACK, form)
    for role in ("voter", "learner"):
        raw = json.dumps({"id": "a", "raft": "h:1", "role": role}).encode()
        assert decode_body(raw, JSON, form).role == role


def test_map_with_an_array_key_is_refused() -> None:
    body = decode(b"\x81\xa7records\x91\x81\xa5value\x81\x91\xd9\x01a\x01", MSGPACK)
    with pytest.raises(Problem, match="expected bin, str or nil"):
        records_of(body)


def test_msgpack_may_use_longer_forms_than_needed() -> None:
    body = decode(b"\x81\xa7records\x91\x81\xd9\x05value\xda\x00\x01a", MSGPACK)
    assert records_of(body)[0].value == b"a"


def test_msgpack_takes_bin_and_str_for_key_and_value() -> None:
    body = decode(pack({"records": [{"key": b"\xff", "value": "ä"}, {"value": None}]}), MSGPACK)
    first, second = records_of(body)
    assert (first.key, first.value) == (b"\xff", "ä".encode())
    assert (second.key, second.value) == (None, None)


@pytest.mark.parametrize(
    ("value", "came"),
    [(1, "int"), (1.5, "float"), (True, "bool"), ([b"a"], "array"), ({}, "object")],
)
def test_msgpack_takes_nothing_else_for_a_value(value, came) -> None:
    body = decode(pack({"records": [{"value": value}]}), MSGPACK)
    with pytest.raises(Problem) as problem:
        records_of(body)
    assert problem.value.detail == f"records[0].value: expected bin, str or nil, got {came}"


@pytest.mark.parametrize("field", [b"\xa5value\xa2a\xff", b"\xa5value\xc0\xa3key\xa1\xff"])
def test_string_key_or_value_is_encoded_as_utf_8(field) -> None:
    size = b"\x82" if b"key" in field else b"\x81"
    body = decode(b"\x81\xa7records\x91" + size + field, MSGPACK)
    with pytest.raises(Problem, match=r"records\[0\]\.(key|value): is not UTF-8"):
        records_of(body)


@pytest.mark.real
@pytest.mark.parametrize(
    ("raw", "content_type"),
    [
        (b"\x81\xa7records\x91\x81\xa5value\xdd\0\x10\0\0" + b"\x90" * (1 << 20), MSGPACK),
        (b"\x81\xa7records\x91\x81\xa5value\xdd\0\x10\0\0" + b"\x80" * (1 << 20), MSGPACK),
        (b"\xdd\0\x10\0\0" + b"\x80" * (1 << 20), MSGPACK),
        (b"\x81\xa7records\xdd\0\x02\0\0" + b"\x81\xa5value\xc0" * (1 << 17), MSGPACK),
        (b"[" + b"[]," * (1 << 18) + b"[]]", JSON),
    ],
)
def test_a_body_takes_no_more_memory_than_a_few_times_its_size(raw, content_type) -> None:
    tracemalloc.start()
    try:
        with pytest.raises(Problem):
            records_of(decode(raw, content_type))
        assert tracemalloc.get_traced_memory()[1] < 4 * len(raw)
    finally:
        tracemalloc.stop()


def test_error_message_is_short_for_any_input() -> None:
    value = "x" * 100_000
    with pytest.raises(StreamConfigError) as error:
        parse_stream_config({"segment.bytes": value})
    assert len(config_refusal(error.value).detail) < 1_000


@pytest.mark.parametrize(
    ("raw", "detail"),
    [
        ('{"records":[{"value":"a"},]}', "trailing comma in array, at line 1, column 27"),
        ("{'records':[]}", "object keys need double quotes, at line 1, column 2"),
        ('{\n "records": [\n  {"value": "ä" "key": "b"}]}', "at line 3, column 17"),
        ('{"records":[{"value":"a"}]}\n{}', "unexpected data after the value, at line 2, column 1"),
        (r'{"records":[{"value":"\ud800"}]}', "unpaired surrogate, at line 1, column 23"),
        (r'{"records":[{"value":"\udc00 and more"}]}', "unpaired surrogate, at line 1, column 23"),
        (r'{"records":[{"value":"\ud83d\ude', "unexpected end of input, at line 1"),
        ('{"records":[', "unexpected end of input, at line 1, column 13"),
        (b'{"records":[{"value":"caf\xe9"}]}', "byte 0xe9 is not UTF-8, at line 1, column 26"),
        ('[{"value":"a"}]', 'such as {"records": …}; got an array of 1'),
        ('{"value":"a"}', "belongs in records"),
        ('{"records":[{"value":1}]}', "text or null: put it in quotes; got 1"),
        ('{"records":[{"value":{"a":1}}]}', "encode it as a JSON string"),
        ('{"records":[{"headers":{"a":"b","n":null}}]}', "headers.n: Expected text; got null"),
    ],
)
def test_error_message_gives_the_fix_and_the_location(raw: bytes | str, detail: str) -> None:
    assert detail in refused(raw).detail


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16", "utf-16-le", "utf-32"])
def test_json_may_be_in_any_encoding_of_unicode(encoding: str) -> None:
    (record,) = records_of(decode('{"records":[{"value":"grün"}]}'.encode(encoding)))
    assert record.value == "grün".encode()
    refused("\0[".encode(encoding))


def test_msgpack_does_not_accept_base64() -> None:
    assert refused(pack({"records": [{"value_b64": "YQ=="}]}), MSGPACK).facts["nearest"] == "value"


def test_error_names_the_field_and_the_expected_and_actual_values() -> None:
    problem = refused('{"records":[{"value":"a"},{"value":"a","timestamp":"now"}]}')
    assert problem.facts["field"] == "records[1].timestamp"
    assert "Expected int" in problem.detail
    assert "'now'" in problem.detail


def test_unknown_field_suggests_the_closest_one() -> None:
    problem = refused('{"records":[{"value":"a","header":{}}]}')
    assert problem.facts["field"] == "records[0].header"
    assert problem.facts["nearest"] == "headers"


def test_unknown_nested_field_is_reported_with_its_path() -> None:
    problem = refused('{"records":[{"value":"a"}],"if":{"ofset":1}}')
    assert problem.facts["field"] == "if.ofset"
    assert problem.facts["nearest"] == "offset"


@pytest.mark.parametrize(
    "name", ["x` - at `$.foo", "x` - at `$.records[0].foo", "` - at `", "`", "x - at `$[...]"]
)
def test_an_unknown_field_may_have_any_name(name) -> None:
    refused(json.dumps({"records": [{"value": "a"}], name: 1}))
    problem = refused(json.dumps({"records": [{"value": "a", name: 1}]}))
    assert problem.facts["field"] == f"records[0].{name}"


def test_offending_input_is_truncated_in_the_error() -> None:
    problem = refused(json.dumps({"records": [{"value": "a", "timestamp": "x" * 100_000}]}))
    assert len(problem.detail) < 300


def test_an_append_carries_the_encoded_records_and_their_extremes() -> None:
    body = decode(
        '{"records":[{"value":"abc","key":"k"},{"value":null,"timestamp":9}],'
        '"if":{"offset":4},"producer":{"id":1,"epoch":2,"sequence":3}}'
    )

    append = build_append("orders", body, records_of(body), "once")

    assert [record.value for record in decode_records(append.body)] == [b"abc", None]
    assert (append.count, append.record_bytes_max, append.max_timestamp) == (2, 4, 9)
    assert append.if_offset == 4
    assert append.producer is not None
    assert (append.producer.id, append.producer.epoch, append.producer.sequence) == (1, 2, 3)
    assert append.idempotency_key == "once"


def test_records_that_pack_to_more_than_the_limit_are_refused() -> None:
    body = decode(json.dumps({"records": [{"value": "x" * (1 << 20)}] * 4}))
    with pytest.raises(Problem) as refusal:
        build_append("orders", body, records_of(body))
    assert refusal.value.code == "batch_too_large"
    assert refusal.value.facts["limit_bytes"] == 4 << 20


def test_key_value_and_headers_count_for_a_records_size() -> None:
    body = decode('{"records":[{"value":"a"},{"value":"abcd","key":"k","headers":{"ä":"b"}}]}')
    assert build_append("orders", body, records_of(body)).record_bytes_max == 8
