from __future__ import annotations

import base64
import copy
import json
import signal

import msgpack
import pytest

from cute_logger.client import errors
from cute_logger.client.protocol import wire
from cute_logger.client.protocol.batches import pack_rows, to_row
from cute_logger.client.record import Record, build_record, build_records


def test_transaction_append_has_the_expected_msgpack_encoding() -> None:
    packed = [wire.pack_record(Record(b"\xff", key=b"k", headers={"a": "b"}, timestamp=5))]
    body = wire.pack_append(packed, stream="s", conditions={"offset": 3})

    assert msgpack.unpackb(body) == {
        "stream": "s",
        "records": [{"value": b"\xff", "key": b"k", "headers": {"a": "b"}, "timestamp": 5}],
        "if": {"offset": 3},
    }


def test_unset_fields_are_omitted_but_a_tombstone_is_nil() -> None:
    assert wire.pack_record(Record(None)) == b"\x81\xa5value\xc0"
    assert wire.pack_append([wire.pack_record(Record(b""))], stream="s", conditions={}) == (
        b"\x82\xa6stream\xa1s\xa7records\x91\x81\xa5value\xc4\x00"
    )


@pytest.mark.parametrize("value", [b"text", b"", b"\xff\r\n", "Ω".encode(), None])
def test_json_shapes_keep_every_byte(value: bytes | None) -> None:
    record = Record(value, key=value, headers={"h": "1"}, timestamp=9, offset=4)
    assert wire.decode_record(json.loads(json.dumps(wire.json_shape(record)))) == record


def test_binary_data_is_sent_as_base64() -> None:
    shape = wire.json_shape(Record(b"\xff"))
    assert shape["value_b64"] == base64.b64encode(b"\xff").decode()
    assert "value" not in shape


@pytest.mark.parametrize("shape", [{"value": 5}, {"value_b64": "?"}, {"value_b64": 5}, []])
def test_malformed_record_raises_an_error(shape: object) -> None:
    with pytest.raises(wire.MalformedResponse):
        wire.decode_record(shape)  # type: ignore[arg-type]


@pytest.mark.parametrize(
    ("content_type", "body"),
    [("application/json", b"{"), ("application/msgpack", b"\x91"), ("text/html", b"<p>")],
)
def test_malformed_body_raises_an_error(content_type: str, body: bytes) -> None:
    with pytest.raises(wire.MalformedResponse):
        wire.decode_body(content_type, body)


@pytest.mark.real
def test_error_of_a_signal_handler_passes_through(monkeypatch: pytest.MonkeyPatch) -> None:
    def handler(number: int, frame: object) -> None:
        del number, frame
        raise TypeError("from the handler")

    monkeypatch.setattr(wire, "_from_msgpack", lambda body: signal.raise_signal(signal.SIGTERM))
    before = signal.signal(signal.SIGTERM, handler)
    try:
        with pytest.raises(TypeError, match=r"^from the handler"):
            wire.decode_body(wire.MSGPACK, b"\x90")
    finally:
        signal.signal(signal.SIGTERM, before)


def test_segments_and_parameters_are_percent_encoded() -> None:
    assert wire.build_path("v1", "a/b?") == "/v1/a%2Fb%3F"
    assert wire.build_query({"key": b"\xff&", "limit": 5, "until": None}) == "?key=%FF%26&limit=5"
    assert wire.build_query({"until": None}) == ""


def answer(
    status: int, headers: dict[str, str] | None = None, **members: object
) -> errors.CuteError:
    error = wire.response_error(
        status,
        {"Content-Type": "application/problem+json", **(headers or {})},
        json.dumps(members).encode(),
    )
    assert error is not None
    return error


def test_a_problem_becomes_the_error_of_its_code() -> None:
    error = answer(
        412, code="condition_failed", side_effect="none", detail="d", request_id="r", actual=7
    )
    assert isinstance(error, errors.ConditionFailed)
    assert (error.actual, error.detail, error.request_id) == (7, "d", "r")
    assert error.facts == {"actual": 7}


def test_possible_side_effect_makes_the_outcome_unknown() -> None:
    assert isinstance(answer(500, code="no_leader", side_effect="maybe"), errors.OutcomeUnknown)
    assert isinstance(answer(504, code="outcome_unknown"), errors.OutcomeUnknown)


def test_foreign_5xx_response_is_an_unknown_outcome() -> None:
    html = {"Content-Type": "text/html"}
    assert isinstance(wire.response_error(502, html, b"<p>"), errors.OutcomeUnknown)
    assert type(wire.response_error(404, html, b"<p>")) is errors.Refused


def test_an_unknown_code_keeps_its_name() -> None:
    error = answer(409, code="brand_new", side_effect="none")
    assert (type(error), error.code) == (errors.Refused, "brand_new")


def test_not_implemented_maps_to_refused() -> None:
    assert type(answer(501, code="not_implemented")) is errors.Refused


def test_retry_after_is_read_in_seconds() -> None:
    throttled = answer(429, {"Retry-After": "3"}, code="throttled", side_effect="none")
    dated = answer(429, {"Retry-After": "Mon, 01 Jan 2029 00:00:00 GMT"}, code="throttled")
    assert (throttled.retry_after_s, dated.retry_after_s) == (3.0, None)


def test_success_response_is_not_an_error() -> None:
    assert wire.response_error(204, {}, b"") is None


@pytest.mark.parametrize(
    "wrong",
    [5, Record(5), [b"a", None], [5], 1.5, {}],  # type: ignore[arg-type]
)
def test_a_value_of_the_wrong_type_is_a_type_error(wrong: object) -> None:
    with pytest.raises(TypeError):
        build_records(wrong)  # type: ignore[arg-type]


def test_record_with_a_separate_key_argument_is_refused() -> None:
    with pytest.raises(ValueError, match="in the Record itself"):
        build_record(Record(b""), key=b"k")


def test_an_empty_batch_and_a_negative_timestamp_are_value_errors() -> None:
    with pytest.raises(ValueError, match="at least one"):
        build_records([])
    with pytest.raises(ValueError, match="timestamp"):
        build_record(b"", timestamp=-1)


def test_a_record_is_a_frozen_value() -> None:
    record = Record(b"v", b"k", {"h": "x"}, 5, 7)
    assert record == Record(b"v", key=b"k", headers={"h": "x"}, timestamp=5, offset=7)
    assert record != Record(b"v", key=b"k", headers={"h": "x"}, timestamp=5, offset=8)
    assert repr(Record(b"v")) == (
        "Record(value=b'v', key=None, headers={}, timestamp=None, offset=None)"
    )
    with pytest.raises(AttributeError):
        record.value = b"w"  # type: ignore[misc]
    assert copy.copy(record) == record
    assert Record(b"v").headers is not Record(b"v").headers


def test_subclasses_are_encoded_as_their_base_types() -> None:
    class Text(str):
        def __str__(self) -> str:
            return "another"

    class Number(int): ...

    class Raw(bytes): ...

    record = build_record(
        Raw(b"v"), key=Text("k"), headers={Text("h"): Text("x")}, timestamp=Number(5)
    )
    assert record == Record(b"v", b"k", {"h": "x"}, 5)
    assert pack_rows([to_row(record)]).body == msgpack.packb([[b"k", b"v", {"h": "x"}, 5]])


def test_text_is_sent_as_utf_8() -> None:
    assert build_record("Ω", key="k") == Record("Ω".encode(), key=b"k")
