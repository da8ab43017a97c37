"""Fuzz the conversion of log lines, plain bodies and OTLP to batches: `node.http.ingest`."""

from __future__ import annotations

import gzip
import json
from functools import partial

import msgspec

from cute_logger.node.http.bodies import JSON_LINES, TEXT
from cute_logger.node.http.ingest import lines, otlp_lines, plain
from cute_logger.node.http.ingest.batches import Packer
from cute_logger.node.log_lines.times import Clock
from cute_logger.node.requests.problems import Problem, describe
from cute_logger.node.requests.queries import AppendQuery
from cute_logger.node.requests.writes.contents import summarize_batch
from cute_logger.storage.batches.batch import parse_batch
from cute_logger.storage.batches.record import decode_records
from fuzz.choices import Choices, edited
from support.otlp import JSON, PROTOBUF, any_value, export, line, pairs

_LIMIT = 1 << 20
_RECORD_BYTES_MAX = 1000
_RECORDS = [
    line("ü😀", timeUnixNano="1769860800123456789", severityNumber=9, severityText="notice"),
    {"attributes": pairs({"a": [1, 0.5, None, {"b": True}], "level": ""}), "spanId": "ab" * 8},
    {"body": any_value({"message": "m"}), "eventName": "e", "traceId": "cd" * 16},
]
_OBJECTS = [b'{"id": "\\u00fc", "at": "2026-01-31T12:00:00Z"}', b'{"id": 7, "at": 1769860800.5}']
_LINES = b"\r\n".join(_OBJECTS)
_FIELDS = AppendQuery(key_field="id", time_field="at")
_SOUND = (
    (partial(otlp_lines.convert, is_json=False), export(PROTOBUF, _RECORDS, host="h")),
    (partial(otlp_lines.convert, is_json=True), export(JSON, _RECORDS, host="h")),
    (partial(plain.convert, TEXT, AppendQuery()), gzip.compress(_LINES, mtime=0) * 2),
    (partial(plain.convert, TEXT, _FIELDS), _LINES.decode().encode("utf-16")),
    (partial(plain.convert, JSON_LINES[0], AppendQuery()), _LINES),
    (partial(plain.convert, JSON_LINES[0], _FIELDS), _LINES),
    (partial(plain.convert, JSON, _FIELDS), b"[%b]" % b",".join(_OBJECTS)),
    (partial(lines.convert, time_field="at"), _LINES + b'\n{"level": 50, "log": {"a": "\\ud83d"}}'),
    (partial(lines.convert, is_json=True), b"[%b]" % b",".join(_OBJECTS)),
)


def target(data: bytes) -> None:
    choices = Choices(data)
    convert, sound = choices.pick(_SOUND)
    raw = choices.rest() if choices.below(8) == 7 else edited(sound, choices)
    packer = Packer(_RECORD_BYTES_MAX, _LIMIT, _LIMIT)
    try:
        convert(raw, packer)
        if convert.func is not plain.convert:
            convert(raw, packer, clock=Clock())
    except Problem as problem:
        assert convert.func is not lines.convert
        json.loads(msgspec.json.encode(describe(problem, "id")))
        return
    packer.flush()
    for batch in map(parse_batch, packer.batches):
        assert summarize_batch(batch, _LIMIT).record_bytes_max <= _RECORD_BYTES_MAX
        if convert.func is not plain.convert:
            for record in decode_records(batch.body):
                fields = json.loads(record.value, parse_int=str)
                assert "cut" in fields or record.headers.items() <= fields.items()
