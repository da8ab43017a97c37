"""The output of `kcat -J`, as input of `cute import`.

It is JSON, except that kcat copies bytes from 0x80 on into its strings even if they are not UTF-8.
Tools such as jq replace those bytes, so the dump has to be read directly.
"""

from __future__ import annotations

import json
import re
from typing import Annotated, Any, Final

import msgspec

from cute_logger.client.protocol.wire import json_shape
from cute_logger.client.record import TIMESTAMP_MAX, Record, known_ms
from cute_logger.common.headers import to_mapping
from cute_logger.common.moments import due_header
from cute_logger.common.partitions import partition_name

KCAT_FIELDS: Final = frozenset({"topic", "partition", "payload"})
"""The field names that identify a message."""
KCAT_BEGINNING: Final = re.compile(rb'[\s\[]*\{\s*"topic"\s*:')
"""Matches the beginning of a dump in any layout."""


class _Message(msgspec.Struct, forbid_unknown_fields=True):
    topic: str
    partition: Annotated[int, msgspec.Meta(ge=0)]
    payload: str | None
    key: str | None = None
    headers: list[str | None] | None = None
    """Names and values, alternating."""
    offset: int = 0
    ts: Annotated[int, msgspec.Meta(ge=-1, le=TIMESTAMP_MAX)] = -1
    """Time in ms since the epoch; -1 if the message has none."""
    tstype: str = ""
    broker: int = -1


def parse_kcat_line(line: bytes) -> tuple[Record, bytes, str] | None:
    """Parse a message like `parse_record`; None if `line` is something else.

    Raises TypeError, ValueError, msgspec.ValidationError.
    """
    if b'"payload"' not in line:  # so that other input is parsed only once
        return None
    try:
        shape = json.loads(line.decode(errors="surrogateescape"))
    except ValueError, RecursionError:
        return None
    if not (isinstance(shape, dict) and shape.keys() >= KCAT_FIELDS):
        return None
    message = _checked_message(shape)
    items = message.headers or []
    if len(items) % 2:
        raise ValueError(f"headers: expected pairs of name and value, got {len(items)} items")
    headers = to_mapping([*zip(items[::2], map(_to_bytes, items[1::2]), strict=True)])
    record = Record(
        _to_bytes(message.payload),
        _to_bytes(message.key),
        headers,
        None if message.ts < 0 else known_ms(message.ts),
        # The client checks and rewrites a due time, unless an offset marks the record as a copy.
        message.offset if due_header(headers) else None,
    )
    source = partition_name(message.topic, message.partition)
    # Without `broker`, so that an import can resume from a dump that another broker served.
    exported = json_shape(record) | {"stream": source, "offset": message.offset}
    return record, json.dumps(exported).encode() + b"\n", source


def _checked_message(shape: dict[str, Any]) -> _Message:
    if shape.keys() & {"key_schema_id", "value_schema_id", "key_error", "payload_error"}:
        raise ValueError("expected the original bytes, got decoded Avro: run kcat without -s")
    return msgspec.convert(shape, _Message)


def _to_bytes(text: str | None) -> bytes | None:
    return None if text is None else text.encode(errors="surrogateescape")
