"""Deep nesting is never an internal error, although each Python and parser has its own limit."""

from __future__ import annotations

import io

import pytest

pytestmark = [pytest.mark.slow, pytest.mark.interpreter]

JSON, LINES, MSGPACK = "application/json", "application/x-ndjson", "application/msgpack"
RECORDS = "/v1/streams/s/records"
DEPTHS = [400, 900, 1_400, 3_000, 9_000, 20_000, 70_000, 150_000, 400_000]
ARRAY, OBJECT = (b"[", b"1", b"]"), (b'{"a":', b"1", b"}")
PACKED_ARRAY, PACKED_KEY = (b"\x91", b"\1", b""), (b"\x81", b"\1", b"\1")
OTLP_ARRAY = (b'{"arrayValue":{"values":[', b"{}", b"]}}")
OTLP = b'{"resourceLogs":[{"scopeLogs":[{"logRecords":[%b]}]}]}'
ONE_RECORD = b"\x81\xa7records\x91"
BODIES = [
    (RECORDS, JSON, b"%b", ARRAY),
    (RECORDS, JSON, b'{"records":[{"value":%b}]}', OBJECT),
    (RECORDS, JSON, b'{"records":[{"value":"\\u0022","header_list":[["a",%b]]}]}', ARRAY),
    (RECORDS, MSGPACK, ONE_RECORD + b"\x81\xa5value%b", PACKED_ARRAY),
    (RECORDS, MSGPACK, ONE_RECORD + b"\x81\xd9\5value%b", PACKED_ARRAY),
    (RECORDS, MSGPACK, ONE_RECORD + b"\x82\xa5value%b\xa5value\xc0", PACKED_KEY),
    (RECORDS, MSGPACK, ONE_RECORD + b"\x82\xa5value\xc0\xa7headers%b", PACKED_ARRAY),
    (RECORDS, MSGPACK, ONE_RECORD + b"\x82\xa5value\xc0\xa9timestamp\x81%b\1", PACKED_ARRAY),
    (RECORDS, LINES, b'{"a":NaN,"b":%b}', ARRAY),
    ("/v1/streams/t", JSON, b'{"config":{"retention.ms":%b,"\\u0022":1}}', ARRAY),
    ("/v1/logs/lines", LINES, b'{"message":%b}', OBJECT),
    ("/v1/logs/lines", JSON, b'[{"MESSAGE":%b}]', ARRAY),
    ("/v1/logs", JSON, OTLP % b'{"body":%b}', OTLP_ARRAY),
    ("/v1/logs", JSON, OTLP % b'{"unknown":%b}', ARRAY),
]


@pytest.mark.parametrize(("path", "kind", "form", "nesting"), BODIES, ids=range(len(BODIES)))
async def test_a_deep_body_is_stored_or_refused(node, path, kind, form, nesting) -> None:
    await node.create("s")
    opener, core, closer = nesting
    send = node.http.put if path == "/v1/streams/t" else node.http.post
    for depth in DEPTHS:
        body = form % (opener * depth + core + closer * depth)
        if len(body) < 1 << 20:
            headers = {"Content-Type": kind}
            async with send(node.url(path), data=io.BytesIO(body), headers=headers) as response:
                assert response.status in (200, 400), (depth, await response.read())
