"""OTLP requests for logs, built with the official messages."""

from __future__ import annotations

import gzip
import json
import zlib
from collections.abc import Iterable
from typing import Any

from google.protobuf.json_format import ParseDict
from opentelemetry.proto.collector.logs.v1.logs_service_pb2 import ExportLogsServiceRequest

from cute_logger.storage.batches.compression import zstd

PROTOBUF, JSON = "application/x-protobuf", "application/json"
COMPRESSORS = {
    "gzip": lambda data: gzip.compress(data, 1),
    "deflate": lambda data: zlib.compress(data, 1),
    "deflate without a header": lambda data: zlib.compress(data, 1, -zlib.MAX_WBITS),
    "zstd": lambda data: zstd().compress(data),
    "zstd in two frames": lambda data: zstd().compress(data[:5]) + zstd().compress(data[5:]),
}
"""Functions that compress a body; the first word of the name is the `Content-Encoding`."""


def pairs(fields: dict[str, Any]) -> list[dict[str, Any]]:
    return [{"key": key, "value": any_value(value)} for key, value in fields.items()]


def any_value(value: Any) -> dict[str, Any]:
    match value:
        case None:
            return {}
        case bool():
            return {"boolValue": value}
        case int():
            return {"intValue": str(value)}
        case float():
            return {"doubleValue": value}
        case list():
            return {"arrayValue": {"values": [*map(any_value, value)]}}
        case dict():
            return {"kvlistValue": {"values": pairs(value)}}
    return {"stringValue": value}


def export(kind: str, records: Iterable[dict[str, Any]], **resource: Any) -> bytes:
    """Encode an OTLP logs request as `kind`; `records` are given in OTLP's JSON form.

    The logger is `cart`, and the service is `shop`.
    """
    records = list(records)
    head = {"attributes": pairs({"service.name": "shop"} | resource)}
    scopes = [{"scope": {"name": "cart"}, "logRecords": records}]
    request = {"resourceLogs": [{"resource": head, "scopeLogs": scopes}]}
    if kind == JSON:
        return json.dumps(request).encode()
    message = ParseDict(request, ExportLogsServiceRequest(), True, max_recursion_depth=1000)
    parsed = message.resource_logs[0].scope_logs[0].log_records
    for given, record in zip(records, parsed, strict=True):  # OTLP's JSON has hex, not base64
        record.trace_id = bytes.fromhex(given.get("traceId", ""))
        record.span_id = bytes.fromhex(given.get("spanId", ""))
    return message.SerializeToString()


def line(text: str, **fields: Any) -> dict[str, Any]:
    return {"body": any_value(text), **fields}
