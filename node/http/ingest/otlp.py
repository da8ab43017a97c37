"""Logs from OpenTelemetry's SDKs and Collector: OTLP over HTTP."""

from __future__ import annotations

import logging
from functools import partial
from typing import Final

import msgspec
from aiohttp import web

from ...logs import REJECTED_LINES
from ...requests.names import checked_name
from ...requests.problems import RETRY_AFTER_S, invalid
from ...requests.queries import AppendQuery, WriteQuery
from ..bodies import JSON, read_body
from ..request import Request
from .batches import append_all, pack
from .otlp_lines import convert
from .otlp_messages import protobuf_field

logger = logging.getLogger(__name__)

PATH: Final = "/v1/logs"
PROTOBUF: Final = "application/x-protobuf"
STREAM: Final = "logs"


async def export_logs(request: Request, query: WriteQuery) -> web.StreamResponse:
    """Append logs that are sent with OTLP, in protobuf or JSON.

    Each log record becomes one record, with a flat JSON object as its value. A missing stream is
    created. A 200 means that the records are durable on a majority of nodes, except those that
    `partial_success` counts, which exceed `max.message.bytes`. As OTLP specifies, an error's body
    is a `google.rpc.Status` in the request's encoding, and a full disk is a 503.
    """
    stream = checked_name("Cute-Stream", request.headers.get("Cute-Stream", STREAM), writes=True)
    request.caller.check("write", stream=stream)
    kind = request.content_type
    if kind not in (PROTOBUF, JSON):
        raise invalid("Content-Type", f"expected {PROTOBUF} or {JSON}, got {kind!r}")
    is_foreign = kind == JSON and _is_foreign(await read_body(request))
    packer = await pack(request, stream, partial(convert, is_json=kind == JSON))
    warning = ""
    if packer.rejected:
        logger.warning(REJECTED_LINES, packer.rejected, stream)
        warning = f"log records exceed the stream's max.message.bytes ({packer.record_bytes_max})"
    elif is_foreign and not packer.batches:
        warning = "nothing was stored: the body has no field resourceLogs, so it is not OTLP's logs"
    response = _success(request, packer.rejected, warning)
    if not packer.batches:
        return response
    creating = AppendQuery(redirect=query.redirect, timeout_ms=query.timeout_ms, create=1)
    return await append_all(request, creating, stream, packer.batches, lambda _: response)


def _is_foreign(body: bytes) -> bool:
    """Return whether JSON has only unknown fields, which OTLP does not allow to refuse."""
    return b'"resourceLogs"' not in body and b'"' in body


def _success(request: Request, rejected: int, warning: str) -> web.Response:
    """Return an `ExportLogsServiceResponse`."""
    if not warning:
        return _response(request, b"", {})
    encoded = protobuf_field(1, protobuf_field(1, rejected) + protobuf_field(2, warning.encode()))
    fields = {"rejectedLogRecords": str(rejected), "errorMessage": warning}
    return _response(request, encoded, {"partialSuccess": fields})


def as_status(request: Request, failure: web.Response) -> web.Response:
    """Convert a problem response into OTLP's, whose senders retry only 429, 502, 503 and 504."""
    assert isinstance(failure.body, bytes)
    problem = msgspec.json.decode(failure.body)
    text = f"{problem['code']}: {problem['detail']}"
    status = _response(request, protobuf_field(2, text.encode()), {"message": text})
    failure.body, failure.content_type = status.body, status.content_type
    if problem["code"] == "disk_full":
        failure.set_status(503)
    elif problem.get("field") == "Content-Type":
        failure.set_status(415)
    if problem["retryable"]:
        failure.headers.setdefault("Retry-After", str(RETRY_AFTER_S))
    return failure


def _response(request: Request, protobuf: bytes, fields: object) -> web.Response:
    if request.content_type == PROTOBUF:
        return web.Response(body=protobuf, content_type=PROTOBUF)
    return web.Response(body=msgspec.json.encode(fields), content_type=JSON)
