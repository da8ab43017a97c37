"""Conversion of OTLP's log records to records whose values are flat JSON objects."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Sequence
from datetime import UTC, datetime, timedelta
from typing import Any, Final

import msgspec

from cute_logger.common.log_levels import LEVELS
from cute_logger.common.log_lines import add_fields
from cute_logger.common.units import MiB
from cute_logger.storage.batches.record import Row

from ...log_lines.fields import StandardFields
from ...log_lines.parsing import LineParser
from ...log_lines.recognition import EntryConverter
from ...log_lines.rows import NAME_CHARS_MAX
from ...log_lines.times import Clock
from ...requests.problems import invalid
from .batches import Packer
from .otlp_messages import from_json, from_protobuf
from .spool import Bytes

_LEVELS: Final = {number: LEVELS[(number - 1) // 4] for number in range(1, 25)}
"""Python's level names, by severity number."""
_SYNONYMS: Final = {"WARN": "WARNING", "FATAL": "CRITICAL"}
"""OpenTelemetry's own names, which are not worth keeping beside the level."""
_EPOCH: Final = datetime(1970, 1, 1, tzinfo=UTC)
_MICROSECOND: Final = timedelta(microseconds=1)
_NANOS_END: Final = 2**63
_encode: Final = msgspec.json.Encoder().encode


def convert(raw: Bytes, packer: Packer, *, is_json: bool, clock: Clock | None = None) -> None:
    """Add the log records of an export request to `packer`. Raises Problem.

    With a `clock`, the formats of their texts are recognized.
    """
    bytes_max, counts = max(packer.record_bytes_max, MiB), packer.counts
    reader = None if clock is None else _TextReader(clock)
    if is_json:
        resources = from_json(raw, packer.body_bytes_max, bytes_max)
    else:
        resources = from_protobuf(raw, bytes_max)
    try:
        for resource, scopes in resources:
            of_resource = _convert_attributes(resource.attributes)
            service = of_resource.pop("service.name", None)
            shared = len(_encode([service, of_resource]))
            for scope, count, records in scopes:
                logger, of_scope = _decode_text(scope.name), _convert_attributes(scope.attributes)
                if scope.version:
                    of_scope["logger.version"] = _decode_text(scope.version)
                packer.check_room_for(count * (shared + len(_encode([logger, of_scope]))))
                for record in records:
                    if record is None or (is_json and _has_long_text(record, bytes_max)):
                        counts["rejected"] += 1
                    else:
                        row = _convert_record(
                            record, logger, service, of_scope, of_resource, counts, reader
                        )
                        packer.add(row)
    except RecursionError:
        raise invalid("body", "a value is nested too deeply") from None


def _has_long_text(record: Any, bytes_max: int) -> bool:
    """Return whether a text that conversion would copy many times cannot fit in a record."""
    text = record.body and record.body.string_value
    return len(text or "") + len(record.severity_text or "") > bytes_max


class _TextReader:
    """A reader of the fields in the text of log records."""

    def __init__(self, clock: Clock) -> None:
        standard = StandardFields()
        self._parser = LineParser(standard, clock)
        self._converter = EntryConverter(standard, clock)

    def read(self, record: Any) -> dict[str, Any]:
        """Return the fields in a record's text; none if its sender has given it a severity."""
        if not record.body or record.severity_number or record.severity_text:
            return {}
        entry = self._parser.parse(_decode_text(record.body.string_value).encode())
        if not (line := self._converter.convert(entry)):
            return {}
        if line.ms is None:
            del line.fields["time"]
        if _valid_time_ns(record.time_unix_nano):
            line.fields.pop("redated", None)
        return line.fields


def _convert_record(
    record: Any,
    logger: str,
    service: object,
    of_scope: dict[str, Any],
    of_resource: dict[str, Any],
    counts: Counter[str],
    reader: _TextReader | None,
) -> Row:
    """Convert a log record. This runs for every line, so common cases avoid function calls."""
    line: dict[str, Any] = {}
    headers = {}
    stated = reader.read(record) if reader else None
    is_read = stated is not None and len(stated) > 0
    nanos = record.time_unix_nano
    if type(nanos) is not int or not 0 < nanos < _NANOS_END:
        nanos = _valid_time_ns(nanos) or _substitute_time_ns(record, stated, counts)
    if nanos:
        line["time"] = _EPOCH + nanos // 1000 * _MICROSECOND
    level, severity = _LEVELS.get(record.severity_number, ""), record.severity_text
    named = level if severity == level else _level_named(_decode_text(severity))
    if level := level or named:
        line["level"] = headers["level"] = level
    if named and named != level:
        line["severity"] = _decode_text(severity)
    if stated:
        _move_stated(stated, ("level", "severity"), line, headers)
    if logger:
        line["logger"] = headers["logger"] = logger
    if service is not None:
        line["service"] = service
    body = stated if is_read else _convert_value(record.body)
    if stated:
        _move_stated(stated, ("logger", "service", "message"), line, headers)
    if body is not None and type(body) is not dict:
        line["message"] = body
    _add_context(line, record)
    if type(body) is dict:
        add_fields(line, body, "body")
    attributes = _convert_attributes(record.attributes)
    whole = {**line, **attributes, **of_scope, **of_resource}
    if len(whole) < len(line) + len(attributes) + len(of_scope) + len(of_resource):
        whole = line  # a name occurs twice
        add_fields(whole, attributes, "attribute")
        add_fields(whole, of_scope, "scope")
        add_fields(whole, of_resource, "resource")
    return None, _encode(whole), headers, nanos // 1_000_000 if nanos else None


def _substitute_time_ns(record: Any, stated: dict[str, Any] | None, counts: Counter[str]) -> int:
    """Return the time that a record's text states, or else its observed time, or else 0."""
    if stated and "time" in stated:
        return int((stated.pop("time") - _EPOCH) // _MICROSECOND * 1000)
    nanos = _valid_time_ns(record.observed_time_unix_nano)
    if record.time_unix_nano or (stated and stated.get("redated") is True):
        counts["redated"] += 1
    elif not nanos:
        counts["undated"] += 1
    return nanos


def _move_stated(
    stated: dict[str, Any], names: Sequence[str], line: dict[str, Any], headers: dict[str, str]
) -> None:
    """Move these fields of a text to the line, if it lacks them."""
    for name in names:
        if name in stated and name not in line:
            line[name] = value = stated.pop(name)
            if name in ("level", "logger") and type(value) is str and len(value) <= NAME_CHARS_MAX:
                headers[name] = value


def _valid_time_ns(time: float | None) -> int:
    """Return 0 for no time, and for one before 1970, which senders cast to a huge unsigned one."""
    return int(time) if time and time < _NANOS_END else 0


def _level_named(severity: str) -> str:
    return _SYNONYMS.get(upper := severity.upper(), upper)


def _add_context(line: dict[str, Any], record: Any) -> None:
    """Add a record's unknown severity number, its event name and its ids.

    An id of zeros or of the wrong length is no id.
    """
    if (number := record.severity_number) and number not in _LEVELS:
        line["severityNumber"] = number
    if event := record.event_name:
        line["event"] = _decode_text(event)
    if given := record.trace_id:
        text = given.hex() if type(given) is bytes else given.lower()
        if len(text) == 32 and text != "0" * 32:
            line["trace_id"] = text
    if given := record.span_id:
        text = given.hex() if type(given) is bytes else given.lower()
        if len(text) == 16 and text != "0" * 16:
            line["span_id"] = text


def _convert_attributes(pairs: Sequence[Any] | None) -> dict[str, Any]:
    fields = {}
    for pair in pairs[:] if pairs else ():  # a list iterates faster than protobuf's container
        key, value = pair.key, pair.value
        text = value and value.string_value  # most values are strings, which need no call
        fields[key if type(key) is str else _decode_text(key)] = (
            text if text and type(text) is str else _convert_value(value)
        )
    return fields


def _decode_text(text: str | bytes | None) -> str:
    return text.decode(errors="replace") if isinstance(text, bytes) else text or ""


def _convert_value(value: Any) -> Any:
    """Return an `AnyValue` as JSON has it: bytes become base64, NaN and infinities strings."""
    if value is None:
        return None
    if text := value.string_value:
        return text if type(text) is str else _decode_text(text)
    match kind := value.WhichOneof("value"):
        case "int_value" | "bool_value" | "string_value" | "bytes_value":
            return getattr(value, kind)
        case "double_value":
            number = value.double_value
            if math.isfinite(number):
                return number
            return "NaN" if math.isnan(number) else "Infinity" if number > 0 else "-Infinity"
        case "array_value":
            return [_convert_value(each) for each in value.array_value.values or ()]
        case "kvlist_value":
            return _convert_attributes(value.kvlist_value.values)
    return None
