"""`POST /v1/logs`: OTLP over HTTP, in protobuf and JSON."""

from __future__ import annotations

import asyncio
import gzip
import io
import json
import logging
import tracemalloc
from typing import Any

import pytest
from google.protobuf.json_format import Parse
from google.rpc.status_pb2 import Status
from opentelemetry.exporter.otlp.proto.http.log_exporter import OTLPLogExporter
from opentelemetry.logs import SeverityNumber
from opentelemetry.proto.collector.logs.v1.logs_service_pb2 import ExportLogsServiceResponse
from opentelemetry.sdk.logs import LoggerProvider
from opentelemetry.sdk.logs.export import BatchLogRecordProcessor

from cute_logger import LogHandler
from cute_logger.client import AsyncClient, Record
from cute_logger.node.http.ingest.otlp_messages import protobuf_field
from cute_logger.replication.errors import DiskFull
from support.otlp import JSON, PROTOBUF, any_value, export, line, pairs

pytestmark = [pytest.mark.real, pytest.mark.slow]

MIB = 1 << 20
NANOS = 1_769_860_800_123_456_789
ID = "5b8efff798038103d269b633813fc60c"
ROOT = "the-root-token"
both = pytest.mark.parametrize("kind", [PROTOBUF, JSON])


async def post(node: Any, kind: str, body: bytes, status: int = 200, **headers: str) -> Any:
    """Send a request; return the response, decoded with the official messages."""
    named = {name.replace("_", "-"): value for name, value in headers.items()}
    url, named["Content-Type"] = node.url("/v1/logs"), kind
    async with node.http.post(url, data=io.BytesIO(body), headers=named) as response:
        data = await response.read()
    assert response.status == status, data
    assert response.content_type == (JSON if status == 415 else kind)
    assert ("Retry-After" in response.headers) is (status in (429, 503, 504))
    message = ExportLogsServiceResponse() if status == 200 else Status()
    return message.FromString(data) if kind == PROTOBUF else Parse(data, message)


async def stored(node: Any, stream: str = "logs") -> list[Record]:
    async with AsyncClient(node.config.http_url, token=ROOT) as log:
        return [each async for each in log.read_iter(stream)]


@pytest.mark.quick
async def test_the_python_sdk_delivers_with_an_endpoint_and_a_token(
    tmp_path, start_node, monkeypatch
) -> None:
    (tmp_path / "root").touch(mode=0o600)
    (tmp_path / "root").write_text(ROOT)
    node = await start_node(root_token_file=str(tmp_path / "root"))
    async with AsyncClient(node.config.http_url, token=ROOT) as log:
        token = await log.create_token("shop", "write", streams=["logs"], groups=["*"])
    monkeypatch.setenv("OTEL_EXPORTER_OTLP_ENDPOINT", node.config.http_url)
    monkeypatch.setenv("OTEL_EXPORTER_OTLP_HEADERS", f"Authorization=Bearer%20{token}")
    monkeypatch.setenv("OTEL_SERVICE_NAME", "shop")

    def application() -> None:
        provider = LoggerProvider()
        provider.add_log_record_processor(BatchLogRecordProcessor(OTLPLogExporter()))
        provider.get_logger("cart").emit(
            timestamp=NANOS,
            severity_number=SeverityNumber.WARN,
            severity_text="WARN",
            body="no apples",
            attributes={"customer": "alice"},
        )
        provider.shutdown()
        handler = LogHandler(node.config.http_url, "logs", token=token, json=True)
        fields = {"name": "cart", "levelname": "WARNING", "msg": "no apples", "customer": "alice"}
        handler.handle(logging.makeLogRecord(fields | {"created": 1_769_860_800.123456}))
        handler.close()

    await asyncio.to_thread(application)
    by_sdk, by_handler = await stored(node)
    assert by_sdk.headers == by_handler.headers == {"level": "WARNING", "logger": "cart"}
    assert by_sdk.timestamp == by_handler.timestamp == NANOS // 10**6
    assert by_sdk.value.startswith(by_handler.value[:-1] + b",")  # the resource's fields follow
    event = (await stored(node, "_audit"))[-1].value
    assert b"POST /v1/logs" in event
    assert b'"stream":"logs"' in event
    body, bearer = export(PROTOBUF, [line("a")]), f"Bearer {token}"
    assert "missing token" in (await post(node, PROTOBUF, body, 401)).message
    await post(node, PROTOBUF, body, 403, Authorization=bearer, Cute_Stream="other")
    await post(node, PROTOBUF, body, 403, Authorization=f"Bearer {ROOT}", Cute_Stream="_audit")


@both
async def test_a_log_record_becomes_flat_json_that_indexes_find(node, kind) -> None:
    attributes = {"n": 2**63 - 1, "ok": False, "x": 0.5, "": "", "list": [0, None, {"a": "ü"}]}
    odd = [
        {"key": "nan", "value": {"doubleValue": "NaN"}},
        # The parser that builds the protobuf body takes the URL-safe alphabet.
        {"key": "raw", "value": {"bytesValue": "/w==" if kind == JSON else "_w=="}},
    ]
    full = line(
        "hello",
        timeUnixNano=str(NANOS),
        observedTimeUnixNano=1,
        severityNumber=10,
        severityText="notice",
        traceId="5B8EFFF798038103D269B633813FC60C",
        spanId="0000000000000000",
        eventName="sale",
        attributes=pairs(attributes | {"level": 3, "host": "own"}) + odd,
        futureField={"a": [1]},
    )
    structured = {"body": any_value({"message": "hi", "service": 1}), "observedTimeUnixNano": NANOS}
    body = export(kind, [full, structured, {"severityText": "fatal", "body": None}], host="h1")
    assert not (await post(node, kind, body)).HasField("partial_success")
    first, second, third = await stored(node)
    common = {"time": "2026-01-31T12:00:00.123456Z", "logger": "cart", "service": "shop"}
    assert first.json() == common | attributes | {
        "level": "INFO",
        "severity": "notice",
        "message": "hello",
        "event": "sale",
        "trace_id": "5b8efff798038103d269b633813fc60c",
        "attribute.level": 3,
        "host": "own",
        "resource.host": "h1",
        "nan": "NaN",
        "raw": "/w==",
    }
    assert second.json() == common | {"message": "hi", "body.service": 1, "host": "h1"}
    assert first.timestamp == second.timestamp == NANOS // 10**6
    assert (second.headers, third.headers["level"]) == ({"logger": "cart"}, "CRITICAL")
    async with AsyncClient(node.config.http_url) as log:
        await log.create_index("logs", "n", "value:/n")
    found = await node.call("GET", f"/v1/streams/logs/search?index=n&eq={2**63 - 1}", status=200)
    assert [each["offset"] for each in found["records"]] == [0]


@both
async def test_no_attribute_is_lost_to_another_of_the_same_name(node, kind) -> None:
    attributes = pairs({"attribute.service": 1, "service": 2})
    body = any_value({"trace_id": "own"})
    await post(node, kind, export(kind, [{"body": body, "attributes": attributes, "traceId": ID}]))
    (record,) = await stored(node)
    assert record.json() == {
        "logger": "cart",
        "service": "shop",
        "trace_id": ID,
        "body.trace_id": "own",
        "attribute.service": 1,
        "attribute.attribute.service": 2,
    }


@both
async def test_a_time_before_1970_gives_way_to_the_observed_time(node, kind) -> None:
    wrapped_around = str(2**64 - 6_795_364_578_871_345_152)  # Go's zero time
    lines = [line("a", timeUnixNano=wrapped_around, observedTimeUnixNano=NANOS)]
    await post(node, kind, export(kind, [*lines, line("b", timeUnixNano=1.7698608e18)]))
    assert [each.timestamp for each in await stored(node)] == [NANOS // 10**6, 1_769_860_800_000]


@pytest.mark.quick
async def test_json_that_is_not_otlp_gets_a_warning(node) -> None:
    for body in (b'{"message": "a"}', export(JSON, [line("a")]).replace(b"eLogs", b"e_logs")):
        assert "resourceLogs" in (await post(node, JSON, body)).partial_success.error_message


@both
async def test_invalid_unicode_is_replaced(node, kind) -> None:
    half = chr(0xD83D if kind == JSON else 0xFFFD)
    body = export(kind, [line(f"a~ {half} 😀 \\ud83d", attributes=pairs({"a~": 1}))])
    await post(node, kind, body.replace(b"a~", b"a\xff"))
    (record,) = await stored(node)
    assert record.json()["message"] == "a\ufffd \ufffd 😀 \\ud83d"
    assert record.json()["a\ufffd"] == 1


@both
async def test_an_oversized_line_is_a_partial_success(node, kind) -> None:
    await node.create("logs", **{"max.message.bytes": 1000})
    body = export(kind, [line("a"), line("x" * 1000), line("x" * 2 * MIB), line("b")])
    partial = (await post(node, kind, body)).partial_success
    assert partial.rejected_log_records == 2
    assert "max.message.bytes (1000)" in partial.error_message
    assert [each.json()["message"] for each in await stored(node)] == ["a", "b"]


@pytest.mark.quick
async def test_empty_requests_succeed_and_create_nothing(node) -> None:
    for kind, body in [(PROTOBUF, b""), (JSON, b"{}"), (JSON, export(JSON, []))]:
        assert not (await post(node, kind, body)).HasField("partial_success")
    assert await node.call("GET", "/v1/streams", status=200) == {"streams": []}


async def test_a_follower_sends_the_leader_ordinary_batches(cluster) -> None:
    leader, follower, _ = cluster
    body = export(PROTOBUF, map(line, map(str, range(600))), pod="x" * 10_000)  # 6 MB as records
    await post(follower, PROTOBUF, gzip.compress(body), Content_Encoding="gzip", Cute_Stream="app")
    assert [int(each.json()["message"]) for each in await stored(leader, "app")] == [*range(600)]
    for node in (follower, leader):
        await post(node, JSON, export(JSON, [line("once")]), Idempotency_Key="k")
    assert len(await stored(leader)) == 1
    await leader.create("table", **{"cleanup.policy": "compact"})
    status = await post(follower, JSON, export(JSON, [line("a")]), 400, Cute_Stream="table")
    assert "no key" in status.message
    assert leader.context.traffic.requests["/v1/logs", "POST", "2xx"] == 1


async def test_temporary_failures_have_statuses_that_senders_retry(node, monkeypatch) -> None:
    def full(*_: Any, **__: Any) -> None:
        raise DiskFull("the disk is full")

    body = export(PROTOBUF, [line("a")])
    with monkeypatch.context() as patch:
        patch.setattr(type(node.replica.writes), "check_accepting", full)
        assert "disk_full" in (await post(node, PROTOBUF, body, 503)).message
    with monkeypatch.context() as patch:
        patch.setattr(node.context.bodies, "taken", node.context.bodies.bytes_max)
        await post(node, PROTOBUF, body, 429)
    node.context.stop_accepting()
    await post(node, PROTOBUF, body, 503)


def wrapped(records: bytes, resource: bytes = b"") -> bytes:
    return protobuf_field(1, protobuf_field(1, resource) + protobuf_field(2, records))


async def test_bad_requests_are_refused_in_bounded_memory_and_store_nothing(node) -> None:
    nested = b""
    for _ in range(200):
        nested = protobuf_field(5, protobuf_field(1, nested))
    good, empty = export(PROTOBUF, [line("a")]), protobuf_field(2, b"")
    large = protobuf_field(1, protobuf_field(1, b"k" * 900_000))
    deep = json.dumps(line("a")).encode() + b',{"body":' + b'{"arrayValue":{"values":[' * 5000
    cases = [
        (PROTOBUF, good + good[:-1], 400, "truncated"),
        (PROTOBUF, good + b"\xff" * 20, 400, "too long"),
        (PROTOBUF, b"{}", 400, "invalid tag"),
        (PROTOBUF, good + wrapped(protobuf_field(2, protobuf_field(5, nested))), 400, "deeply"),
        (PROTOBUF, wrapped(empty * 2 * MIB), 413, "log records"),
        (PROTOBUF, wrapped(empty * 1000, large), 413, "send fewer"),
        (JSON, export(JSON, [line("a")])[:-1], 400, "not valid JSON"),
        (JSON, export(JSON, [line("a"), {"traceId": "W47/95gDgQM="}]), 400, "traceId"),
        (JSON, export(JSON, [{"attributes": "-1"}]), 400, "attributes"),
        (JSON, export(JSON, [{}]).replace(b"{}", deep), 400, "not valid JSON"),
        (JSON, export(JSON, [{}]).replace(b"{}", b"{}," * MIB + b"{}"), 413, "JSON values"),
        ("text/plain", export(JSON, [line("a")]), 415, "Content-Type"),
    ]
    bomb = gzip.compress(bytes(MIB)) * 100
    for kind, body, status, reason in cases:
        if len(body) > 4 * MIB:  # tracing a quarter of a million steps takes seconds
            assert reason in (await post(node, kind, body, status)).message
    tracemalloc.start()
    try:
        await post(node, PROTOBUF, bomb, 413, Content_Encoding="gzip")
        for kind, body, status, reason in cases:
            if len(body) <= 4 * MIB:
                assert reason in (await post(node, kind, body, status)).message
        assert tracemalloc.get_traced_memory()[1] < 48 * MIB
    finally:
        tracemalloc.stop()
    await post(node, PROTOBUF, good, 400, Cute_Stream="a/b")
    await post(node, PROTOBUF, good, 403, Origin="https://other.example")
    assert await node.call("GET", "/v1/streams", status=200) == {"streams": []}
    assert node.context.bodies.taken == 0
