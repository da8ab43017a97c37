"""Appends with a plain body: lines of text, JSON lines, or a JSON array."""

from __future__ import annotations

import json
import re
from collections.abc import Iterable
from contextlib import suppress
from functools import partial
from typing import Final

import msgspec
from aiohttp import web
from msgspec import UNSET, Raw

from cute_logger.common.moments import LocalTimeMode
from cute_logger.common.plain_text import NotPlainText, to_plain_text
from cute_logger.replication.errors import NoLeader, NotLeader
from cute_logger.storage.batches.record import Row

from ...json_fields import field_ms, field_text, raw_fields
from ...requests.problems import Problem, invalid
from ...requests.queries import AppendQuery
from ...requests.reads.freshness import catch_up_before_refusing, stream_or_catch_up
from ...requests.writes.appends import SentAppend, checked_append
from ...requests.writes.key_routing import SEVERAL_PARTITIONS, partition_numbers
from ...requests.writes.late_writes import check_on_leader
from ..bodies import (
    ARRAY,
    JSON,
    MSGPACK,
    TEXT,
    body_too_large,
    compressed_slices,
    refuse_json_lines,
)
from ..encodings import PIECES_MAX
from ..handlers.records import append_records
from ..request import Request
from ..responses import respond
from ..validation import json_error
from .batches import LINES_MAX, Packer, append_all, limit_problem, pack
from .json_scanner import JsonScanner

_VALUE: Final = msgspec.json.Decoder(Raw)
_ARRAY: Final = msgspec.json.Decoder(list[Raw])
_DECODED_COMMAS_MAX: Final = 2 * LINES_MAX
_ENVELOPE: Final = re.compile(rb'\s*\{\s*"(?:records|if|producer)"')


class _Envelope(msgspec.Struct, forbid_unknown_fields=True):
    """The outline of an ordinary append."""

    records: Raw
    condition: Raw = msgspec.field(name="if", default=Raw())
    producer: Raw = Raw()


async def append_plain(request: Request, query: AppendQuery, kind: str) -> web.StreamResponse:
    """Append a record for each line or element of a body whose media type is `kind`."""
    if query.if_route is not UNSET:
        raise invalid("if_route", "requires a body with `records`, or a packed batch")
    stream = request.match_info["stream"]
    batches = (await pack(request, stream, partial(convert, kind, query))).batches
    if len(batches) == 1 and request.context.live_replica().status.is_leader:
        packed = msgspec.structs.replace(query, key_field=UNSET, time_field=UNSET)
        with suppress(NotLeader, NoLeader):  # nothing was written; `append_all` finds the leader
            check_on_leader(request.write, stream, effect="alters")
            return await append_records(request, packed, batches[0])
    if len(batches) > 1 and query.key_field is not UNSET and request.target.is_bare:
        await _check_one_partition(request, query, batches)
    if batches:
        return await append_all(request, query, batches, partial(respond, request))
    if not query.create:
        await stream_or_catch_up(request.context, stream)
    return web.Response(status=204)  # a shipper would send a refused empty message forever


async def _check_one_partition(request: Request, query: AppendQuery, batches: list[bytes]) -> None:
    """Refuse a body for several partitions of a topic, before a part of it is stored."""
    context, topic = request.context, request.target.stored
    await catch_up_before_refusing(context)
    if not request.covers_topic:
        return
    replica = context.live_replica()
    routing = await replica.topics.partitioner(topic, timeout_s=query.timeout_ms / 1000)
    numbers: set[int] = set()
    for batch in batches:
        append = await checked_append(context, SentAppend(topic, batch))
        numbers |= await partition_numbers(replica, append, routing)
        if len(numbers) > 1:
            raise replica.topics.partition_required(topic, SEVERAL_PARTITIONS)


def convert(kind: str, query: AppendQuery, raw: bytes, packer: Packer) -> None:
    """Add the records of a plain body to `packer`. Raises Problem."""
    text = _to_plain_text(raw, packer.body_bytes_max)
    if kind == TEXT:
        _refuse_envelope(text)
    values = (
        _split_array(text, packer.record_bytes_max) if kind == JSON else _split_lines(text, kind)
    )
    unit = "element" if kind == JSON else "line"
    has_fields = query.key_field is not UNSET or query.time_field is not UNSET
    is_json_line = unit == "line" and (has_fields or kind != TEXT)
    for number, value in enumerate(values, 1):
        row: Row = (None, value, None, None)
        if is_json_line and not value.strip():
            continue
        if len(value) <= packer.record_bytes_max:
            try:
                if has_fields:
                    row = _row_with_fields(value, query)
                elif is_json_line:
                    _check_json(value)
            except ValueError as error:
                raise invalid("body", f"{unit} {number}: {error}") from error
        if not packer.add(row):
            limit = packer.record_bytes_max
            detail = f"{unit} {number} exceeds max.message.bytes ({limit})"
            raise Problem("record_too_large", detail, limit_bytes=limit)
        if packer.needs_keys and row[0] is None:
            reason = "has no key, which a compacted stream needs; key_field names its field"
            raise invalid("body", f"{unit} {number}: {reason}")


def _to_plain_text(raw: bytes, limit: int) -> bytes:
    """Undo what `cute produce` undoes in a file: gzip, UTF-16, a byte-order mark."""
    pieces, size = [], 0
    try:
        for piece in to_plain_text(compressed_slices(raw)):
            pieces.append(piece)
            size += len(piece)
            if size > limit:
                raise body_too_large(limit)
            if len(pieces) > PIECES_MAX:
                raise limit_problem("gzip members", PIECES_MAX)
    except NotPlainText as error:
        raise invalid("body", str(error)) from error
    return b"".join(pieces)


def _refuse_envelope(text: bytes) -> None:
    """Refuse an ordinary append that is sent as text, which is the default of `fetch`."""
    if not _ENVELOPE.match(text):
        return
    try:
        records = msgspec.json.decode(text, type=_Envelope).records
    except msgspec.DecodeError, UnicodeError, RecursionError:
        return
    if memoryview(records)[0] == ord("["):
        detail = (
            f'expected {JSON} or {MSGPACK} for a body with "records";'
            " to store it as a line, use application/x-ndjson"
        )
        raise invalid("Content-Type", detail)


def _split_lines(text: bytes, kind: str) -> list[bytes]:
    """Split into lines. As in `cute produce`, text keeps a final CR unless most lines have one."""
    ends = text.count(b"\n")
    if ends > LINES_MAX:
        raise limit_problem("lines", LINES_MAX)
    if kind != TEXT or text.count(b"\r\n") * 2 > ends:
        text = text.replace(b"\r\n", b"\n")
    lines = text.split(b"\n")
    return lines if lines[-1] else lines[:-1]


def _split_array(text: bytes, record_bytes_max: int) -> Iterable[bytes]:
    if not ARRAY.match(text):
        raise invalid("body", "is gzipped and not a JSON array: send Content-Encoding: gzip")
    elements = parse_small_array(text)
    if elements is None:
        try:
            elements = _scan_elements(text, record_bytes_max)
        except ValueError as error:
            refuse_json_lines(text)
            raise invalid("body", f"is not valid JSON: {_json_error(text) or error}") from error
    if not elements:
        raise invalid("body", "expected at least one element, got an empty array")
    if len(elements) > LINES_MAX:
        del elements  # the traceback would keep them while the next body is decoded
        raise limit_problem("JSON values in its array", LINES_MAX)
    return map(bytes, elements)


def parse_small_array(text: bytes) -> list[Raw] | None:
    """Return the elements of a strictly valid array; None if not, or if they may be very many."""
    if text.count(b",") < _DECODED_COMMAS_MAX:
        with suppress(msgspec.DecodeError, UnicodeError, RecursionError):
            return _ARRAY.decode(text)
    return None


def _scan_elements(text: bytes, record_bytes_max: int) -> list[Raw]:
    """Return an array's elements, up to one too many, checked as lines. Raises ValueError."""
    scanner, elements = JsonScanner(text), []
    for _ in scanner.elements():
        element = text[slice(*scanner.value())]
        if len(element) <= record_bytes_max:  # a larger one is refused for its size
            _check_json(element)
        elements.append(Raw(element))
        if len(elements) > LINES_MAX:
            return elements
    scanner.end()
    return elements


def _json_error(text: bytes) -> str | None:
    try:
        _VALUE.decode(text)
    except (msgspec.DecodeError, UnicodeError, RecursionError) as error:
        return json_error(error, text)
    return None


def _check_json(line: bytes) -> None:
    """Raise ValueError unless `line` is JSON. Loggers also write NaN and invalid Unicode."""
    try:
        try:
            _VALUE.decode(line)
        except msgspec.DecodeError, UnicodeError:
            json.loads(line.decode(errors="replace"))
    except RecursionError:
        raise ValueError("is nested too deeply") from None
    except json.JSONDecodeError as error:
        reason = f"{error.msg}, column {error.colno}"
        raise ValueError(f"is not valid JSON ({reason}); {TEXT} takes any line") from error


def _row_with_fields(value: bytes, query: AppendQuery) -> Row:
    """Return a row with the key and time that the query names. Raises ValueError."""
    if (fields := raw_fields(value)) is None:
        raise ValueError("is not a JSON object")
    key = ms = None
    if query.key_field is not UNSET:
        key = field_text(fields, query.key_field).encode() or None
    if query.time_field is not UNSET:
        ms = field_ms(field_text(fields, query.time_field), LocalTimeMode.NONE)
    return key, value, None, ms
