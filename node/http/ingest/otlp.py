"""Logs from OpenTelemetry's SDKs and Collector: OTLP over HTTP."""

from __future__ import annotations

from typing import Final

import msgspec
from aiohttp import web

from cute_logger.common.health.status import MEMORY_LIMIT
from cute_logger.common.units import MiB, quote_short

from ...log_lines.times import Clock
from ...requests.admission.log_tally import OTLP_PATH
from ...requests.problems import RETRY_AFTER_S, invalid
from ...requests.queries import WriteQuery
from ..bodies import JSON
from ..request import Request
from .batches import Packer
from .lines import load_clock
from .log_requests import count_refusal, store_logs
from .otlp_lines import convert
from .otlp_messages import protobuf_field
from .spool import Bytes

PATH: Final = OTLP_PATH
PROTOBUF: Final = "application/x-protobuf"


async def export_logs(request: Request, query: WriteQuery) -> web.StreamResponse:
    """Append logs that are sent with OTLP, in protobuf or JSON.

    Each log record becomes one record, with a flat JSON object as its value. A missing stream is
    created, with zstd. A 200 means that the records are durable on a majority of nodes, except
    those that `partial_success` counts, which exceed `max.message.bytes`. As OTLP specifies, an
    error's body is a `google.rpc.Status` in the request's encoding, and a full disk is a 503.

    With `Cute-Parse: auto`, a record that has text and no severity gets the level, time and fields
    that the text states.
    """
    kind, is_foreign = request.content_type, False
    if kind not in (PROTOBUF, JSON):
        raise invalid("Content-Type", f"expected {PROTOBUF} or {JSON}, got {kind!r}")
    clock = await _requested_clock(request)

    def add(body: Bytes, packer: Packer) -> None:
        nonlocal is_foreign
        convert(body, packer, is_json=kind == JSON, clock=clock)
        is_foreign = kind == JSON and _has_only_unknown_fields(body[:MiB])

    def respond(_: str, packer: Packer) -> web.Response:
        counts, warnings = packer.counts, []
        if counts["rejected"]:
            limit = packer.record_bytes_max
            warnings.append(f"log records exceed the stream's max.message.bytes ({limit})")
        elif is_foreign and not counts["stored"]:
            reason = "the body has no field resourceLogs, so it is not OTLP's logs"
            warnings.append(f"nothing was stored: {reason}")
        if counts["redated"]:
            warnings.append(f"log records with an invalid time: {counts['redated']} redated")
        return _success_response(request, counts["rejected"], "; ".join(warnings))

    return await store_logs(request, query, add, respond)


async def _requested_clock(request: Request) -> Clock | None:
    """Return a clock if formats are to be recognized."""
    parse, zone = request.headers.get("Cute-Parse"), request.headers.get("Cute-Time-Zone")
    if parse == "auto":
        return await load_clock("Cute-Time-Zone", zone)
    if parse is not None:
        raise invalid("Cute-Parse", f"expected auto, got {quote_short(parse)}")
    if zone is not None:
        raise invalid("Cute-Time-Zone", "requires Cute-Parse: auto")
    return None


def _has_only_unknown_fields(body: bytes) -> bool:
    """Return whether JSON has only unknown fields, which OTLP does not allow to refuse."""
    return b'"resourceLogs"' not in body and b'"' in body


def _success_response(request: Request, rejected: int, warning: str) -> web.Response:
    """Return an `ExportLogsServiceResponse`."""
    if not warning:
        return _response(request, b"", {})
    encoded = protobuf_field(1, protobuf_field(1, rejected) + protobuf_field(2, warning.encode()))
    fields = {"rejectedLogRecords": str(rejected), "errorMessage": warning}
    return _response(request, encoded, {"partialSuccess": fields})


def refuse_export(request: Request, error: Exception, failure: web.Response) -> web.Response:
    """Count a refused export, and return its response in OTLP's format."""
    count_refusal(request, error, failure)
    return to_otlp_status(request, failure)


def to_otlp_status(request: Request, failure: web.Response) -> web.Response:
    """Convert a problem response into OTLP's, whose senders retry only 429, 502, 503 and 504."""
    assert isinstance(failure.body, bytes)
    problem = msgspec.json.decode(failure.body)
    text = f"{problem['code']}: {problem['detail']}"
    status = _response(request, protobuf_field(2, text.encode()), {"message": text})
    failure.body, failure.content_type = status.body, status.content_type
    if problem["code"] == "disk_full" or problem.get("limit") == MEMORY_LIMIT:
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
