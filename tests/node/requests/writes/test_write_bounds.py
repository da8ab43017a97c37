"""Appends use bounded memory and little event loop time, however dense their content is."""

from __future__ import annotations

import asyncio
import io
import threading
from collections import Counter

import msgspec
import pytest

from cute_logger.client.protocol.batches import RecordRow, pack_rows
from cute_logger.common.headers import HEADER_LIST, escape_bytes, to_mapping, to_stored
from cute_logger.common.units import MiB
from cute_logger.node.http import bodies
from cute_logger.node.http.bodies import BATCHES, JSON, MSGPACK
from cute_logger.node.http.handlers import records
from cute_logger.node.kafka.handlers import produce
from cute_logger.node.requests.writes import appends, contents, header_limits
from cute_logger.node.requests.writes.header_limits import APPEND_HEADERS_MAX, RECORD_HEADERS_MAX
from cute_logger.replication.api import sizes
from cute_logger.replication.state.settings import APPEND_BYTES
from cute_logger.storage.batches import kafka
from cute_logger.storage.batches.batch import BODY_BYTES_MAX
from cute_logger.storage.batches.kafka_batch import _encode_varint
from cute_logger.storage.batches.record import decode_rows
from support.door import RECEIPT, append, door
from support.kafka import kafka as connected
from support.kafka_batches import PACKED, kafka_batch

from ...conftest import Node

pytestmark = pytest.mark.slow

RECORDS = "/v1/streams/s/records"


def named(number: int) -> dict[str, str]:
    return dict.fromkeys(map(str, range(number)), "")


def sent(body: object, content_type: str) -> dict[str, object]:
    if not isinstance(body, bytes):
        body = (msgspec.json if content_type == JSON else msgspec.msgpack).encode(body)
    return {"data": io.BytesIO(body), "headers": {"Content-Type": content_type, "Accept": JSON}}


def append_of(headers: list[dict[str, str]], content_type: str) -> dict[str, object]:
    if content_type == BATCHES:
        rows = [RecordRow(None, b"", each) for each in headers]
        return sent(pack_rows(rows, "zstd").with_stamp(), BATCHES)
    return sent({"records": [{"value": "", "headers": each} for each in headers]}, content_type)


def calls(monkeypatch: pytest.MonkeyPatch, module: object, name: str) -> Counter[str]:
    """Count the calls of a function, on the event loop and on other threads."""
    seen, real, loop_thread = Counter[str](), getattr(module, name), threading.get_ident()

    def counted(*args: object) -> object:
        seen["loop" if threading.get_ident() == loop_thread else "thread"] += 1
        return real(*args)

    monkeypatch.setattr(module, name, counted)
    return seen


def calls_per_iteration(monkeypatch: pytest.MonkeyPatch, module: object, name: str) -> list[int]:
    """Count the calls of a function in each iteration of the event loop that has any."""
    runs, real, is_running = list[int](), getattr(module, name), asyncio.Event()

    def counted(*args: object) -> object:
        if not is_running.is_set():
            is_running.set()
            asyncio.get_running_loop().call_soon(is_running.clear)
            runs.append(0)
        runs[-1] += 1
        return real(*args)

    monkeypatch.setattr(module, name, counted)
    return runs


def test_the_default_size_limits_admit_fewer_headers_than_the_limits() -> None:
    names_below_three_bytes = 1 + 128 + 128 * 128 + 1920
    assert names_below_three_bytes + MiB // 3 < RECORD_HEADERS_MAX
    assert 10_000 + APPEND_BYTES // 3 < APPEND_HEADERS_MAX


@pytest.mark.parametrize("content_type", [JSON, MSGPACK, BATCHES])
async def test_too_many_headers_are_refused_before_they_are_decoded(
    node: Node, monkeypatch: pytest.MonkeyPatch, content_type: str
) -> None:
    await node.create("s", **{"max.message.bytes": 16 * MiB})
    decoded = calls(monkeypatch, bodies, "_decode"), calls(monkeypatch, contents, "decode_rows")
    one = append_of([{"a": "b"}, named(RECORD_HEADERS_MAX + 1)], content_type)
    problem = await node.refused("POST", RECORDS, "invalid_request", **one)
    assert problem["detail"].startswith("records[1].headers: expected at most 524288 headers")
    many = append_of([named(151)] * 10_000, content_type)
    problem = await node.refused("POST", RECORDS, "invalid_request", **many)
    assert "at most 1500000 headers in total, got 1510000" in problem["detail"]
    assert not any(decoded)


@pytest.mark.parametrize("content_type", [JSON, MSGPACK, BATCHES])
async def test_the_pairs_of_a_stored_header_list_count_as_headers(
    node: Node, monkeypatch: pytest.MonkeyPatch, content_type: str
) -> None:
    monkeypatch.setattr(header_limits, "RECORD_HEADERS_MAX", 100)
    await node.create("s")
    fits, exceeds = (to_stored(to_mapping([("", "")] * pairs)) for pairs in (100, 101))
    await node.call("POST", RECORDS, status=200, **append_of([fits], content_type))
    await node.refused("POST", RECORDS, "invalid_request", **append_of([exceeds], content_type))


async def test_quotes_in_a_header_do_not_count_as_headers(node: Node) -> None:
    await node.create("s", **{"max.message.bytes": 4 * MiB})
    quotes = append_of([{"\\": '"' * (4 * RECORD_HEADERS_MAX + 8)}], JSON)
    await node.call("POST", RECORDS, status=200, **quotes)


@pytest.mark.parametrize("path", [RECORDS, "/v1/tx"])
async def test_too_many_records_are_refused_before_they_are_decoded(
    node: Node, monkeypatch: pytest.MonkeyPatch, path: str
) -> None:
    decoded, body = calls(monkeypatch, bodies, "_decode"), {"records": [{}] * 200_000}
    request = sent(body if path == RECORDS else {"appends": [body]}, JSON)
    problem = await node.refused("POST", path, "invalid_request", **request)
    assert "at most 10000" in problem["detail"]
    assert not decoded


def truncated_array(length: int) -> msgspec.Raw:
    """Return the beginning of a msgpack array. A decoder that reads its items fails on them."""
    return msgspec.Raw(b"\xdd" + length.to_bytes(4) + b"\xc1" * bodies.INLINE_BYTES_MAX)


@pytest.mark.parametrize(
    ("path", "body", "field", "limit"),
    [
        (RECORDS, {"records": truncated_array(10_001)}, "records", 10_000),
        ("/v1/tx", {"appends": truncated_array(101)}, "appends", 100),
        (
            "/v1/tx",
            {"appends": [{"records": truncated_array(10_001)}]},
            "appends[0].records",
            10_000,
        ),
    ],
)
async def test_a_long_msgpack_array_is_refused_before_its_items_are_read(
    node: Node,
    monkeypatch: pytest.MonkeyPatch,
    path: str,
    body: dict[str, object],
    field: str,
    limit: int,
) -> None:
    decoded = calls(monkeypatch, bodies, "_decode")
    problem = await node.refused("POST", path, "invalid_request", **sent(body, MSGPACK))
    assert problem["detail"] == f"{field}: Expected array of length <= {limit}"
    assert not decoded


@pytest.mark.parametrize("content_type", [JSON, MSGPACK])
async def test_a_transaction_at_the_limits_is_accepted_and_one_more_record_is_not_decoded(
    node: Node, monkeypatch: pytest.MonkeyPatch, content_type: str
) -> None:
    await node.create("s")
    record = {"value": "x" * 60}
    for parts in (1, 100):
        appends = [{"stream": "s", "records": [record] * (10_000 // parts)}] * parts
        await node.call("POST", "/v1/tx", status=200, **sent({"appends": appends}, content_type))
    decoded = calls(monkeypatch, bodies, "_decode")
    appends[0] = {"stream": "s", "records": [record] * 101}
    request = sent({"appends": appends}, content_type)
    problem = await node.refused("POST", "/v1/tx", "invalid_request", **request)
    assert problem["detail"] == "appends: expected at most 10000 records in total, got 10001"
    assert not decoded


@pytest.mark.parametrize("content_type", [JSON, MSGPACK])
async def test_a_body_that_cannot_be_counted_is_not_decoded(
    node: Node, monkeypatch: pytest.MonkeyPatch, content_type: str
) -> None:
    decoded = calls(monkeypatch, bodies, "_decode")
    append = {"stream": "s", "records": [{"value": "", "header_list": [["", None]] * 200_000}]}
    request = sent({"appends": [append, 5]}, content_type)
    problem = await node.refused("POST", "/v1/tx", "invalid_request", **request)
    assert problem["detail"] == "appends[1]: Expected object, got int"
    assert not decoded


@pytest.mark.parametrize(("pairs", "reason"), [(2, "duplicate key"), (2**19 + 1, "exceeds")])
async def test_the_search_for_duplicate_keys_refuses_any_map_in_a_value(
    node: Node, pairs: int, reason: str
) -> None:
    await node.create("s")
    value = msgspec.Raw(b"\xdf" + pairs.to_bytes(4) + b"\x01\x01" * pairs)
    padded_number = msgspec.Raw(b"\xcc\x01")  # a body longer than necessary starts the search
    request = sent({"records": [{"value": value, "timestamp": padded_number}]}, MSGPACK)
    problem = await node.refused("POST", RECORDS, "invalid_request", **request)
    assert reason in problem["detail"]


@pytest.mark.parametrize("path", [RECORDS, "/v1/tx"])
@pytest.mark.parametrize("content_type", [JSON, MSGPACK])
async def test_many_headers_are_decoded_and_packed_on_a_thread(
    node: Node, monkeypatch: pytest.MonkeyPatch, content_type: str, path: str
) -> None:
    await node.create("s")
    decoded = calls(monkeypatch, bodies, "_decode")
    packed = calls(monkeypatch, records, "record_size")
    body = {"records": [{"value": "", "headers": named(100_000)}]}
    request = sent(body if path == RECORDS else {"appends": [body | {"stream": "s"}]}, content_type)
    await node.call("POST", path, status=200, **request)
    assert decoded == packed == {"thread": 1}
    assert (await node.read("s"))["records"][0]["headers"] == named(100_000)


@pytest.mark.parametrize("nested", [[[]], [[], []], {"b64": [[]]}, {"a": "", "b": ""}])
async def test_a_nested_header_value_is_refused(node: Node, nested: object) -> None:
    request = sent({"records": [{"value": "", "header_list": [("a", nested)]}]}, MSGPACK)
    problem = await node.refused("POST", RECORDS, "invalid_request", **request)
    assert "got an array or a map" in problem["detail"]


async def test_a_record_is_refused_as_too_large_without_decoding_many_headers(
    node: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    await node.create("s", **{"max.message.bytes": 1000})
    decoded = calls(monkeypatch, sizes, "decode_rows")
    request = append_of([named(100_001)], BATCHES)
    problem = await node.refused("POST", RECORDS, "record_too_large", **request)
    assert problem["detail"].startswith("a record has 488896 bytes")
    assert not decoded


async def test_dense_compressed_frames_are_checked_in_separate_iterations_of_the_loop(
    node: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    await node.create("orders")
    dense = pack_rows([RecordRow(None, b"", named(10))] * 5_000, "zstd").with_stamp()
    runs = calls_per_iteration(monkeypatch, appends, "summarize_batch")
    async with door(node.config.http) as end:
        await end.frame()
        end.send(b"".join(append(number, dense) for number in range(1, 9)))
        assert [(await end.frame()).kind for _ in range(8)] == [RECEIPT] * 8
    assert runs == [1] * 8


async def test_a_produce_of_many_batches_yields_to_the_loop(
    node: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    await node.create("s")
    runs = calls_per_iteration(monkeypatch, produce, "parse_kafka_batch")
    topics = [{"name": "s", "partitions": [{"index": 0, "records": [kafka_batch()]}] * 1_200}]
    async with connected(node.config.http) as end:
        (topic,) = (await end.ask("Produce", acks=-1, timeout_ms=60_000, topics=topics))["topics"]
    offsets = [each["offset"] for each in topic["partitions"]]
    assert offsets == sorted({*offsets})
    assert max(runs) <= 500


@pytest.mark.parametrize(("number", "headers"), [(1, 1_000_000), (1_000, 100), (1, 30_000)])
def test_a_kafka_batch_is_decoded_only_until_its_headers_exceed_the_limit(
    monkeypatch: pytest.MonkeyPatch, number: int, headers: int
) -> None:
    tail = b"\1\1" + _encode_varint(headers) + b"\0\0" * headers
    parts = [b"\0\0" + _encode_varint(delta) + tail for delta in range(number)]
    plain = b"".join(_encode_varint(len(part)) + part for part in parts)
    data = kafka.build_kafka_batch(
        PACKED[4](plain),
        count=number,
        last_offset_delta=number - 1,
        base_timestamp=0,
        max_timestamp=0,
        attributes=4,
    )
    bytes_max, fields = len(plain) + 100, calls(monkeypatch, kafka, "_read_bytes")
    rows = decode_rows(kafka.to_native_body(data, bytes_max))
    assert rows == [kafka.placeholder(kafka.TOO_LARGE)] * number
    assert fields.total() < number * headers * 2 // 3  # each header has two


@pytest.mark.parametrize("odd", [None, ("0", b"again"), ("x", None), ("x", b"\xfe")])
@pytest.mark.parametrize("place", [1, 9_000])
def test_many_kafka_headers_convert_like_few(odd: tuple[str, bytes] | None, place: int) -> None:
    pairs = [(str(number), "é".encode()) for number in range(9_000)]
    pairs[place:place] = [odd] if odd else []
    ((_, _, headers, _),) = decode_rows(
        kafka.to_native_body(kafka_batch([(1, None, None, pairs)]), BODY_BYTES_MAX)
    )
    whole = to_stored(to_mapping(pairs))
    assert [*headers.items()] == [*whole.items()]
    assert (HEADER_LIST in headers) == (odd is not None)


def test_long_binary_headers_are_escaped_like_short_ones() -> None:
    data = (bytes(range(256)) + "é😀".encode() + b"\xed\xa0\x80\xf0\x9f\\udcff") * 50
    assert escape_bytes(data) == data.decode(errors="backslashreplace")
