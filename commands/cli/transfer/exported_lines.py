"""The records in the lines that `cute import` reads: those of `cute export`, and of `kcat -J`."""

from __future__ import annotations

import binascii
import json
from typing import Any, Final

import msgspec

from cute_logger.client.protocol.wire import MalformedResponse, decode_record
from cute_logger.client.record import Record, build_record
from cute_logger.common.moments import is_ambiguous_number, moment_text, parse_moment
from cute_logger.common.partitions import stored_name

from ...formats.columns import FIELDS
from ...formats.kcat import parse_kcat_line

_ENCODER: Final = json.JSONEncoder(ensure_ascii=False)
"""`json.dumps` would create one for each line."""


class InvalidRecord(ValueError):
    """A line is not a valid record; the message says why."""


class InvalidKcatMessage(InvalidRecord):
    """A line of `kcat -J` cannot be imported, and no conversion would help."""


def _parse_object(line: bytes) -> tuple[dict[str, Any], bytes]:
    """Return the fields of a JSON line, and its normalized form. Raises InvalidRecord."""
    try:
        shape = json.loads(line)
        if isinstance(shape, dict):
            _stringify_fields(shape, line)
            if isinstance(source := shape.get("stream"), str):
                shape["stream"] = stored_name(source)  # as in the lines of earlier imports
        encoded = _ENCODER.encode(shape).encode() + b"\n"
    except json.JSONDecodeError as error:
        raise InvalidRecord(f"invalid JSON at character {error.pos + 1}") from error
    except RecursionError as error:
        raise InvalidRecord("JSON is nested too deeply") from error
    except UnicodeDecodeError as error:
        raise InvalidRecord(
            f"invalid UTF-8 at byte {error.start + 1}; for another encoding, add --rows and"
            " --encoding"
        ) from error
    except UnicodeEncodeError as error:
        raise InvalidRecord("unpaired surrogate") from error
    except msgspec.DecodeError as error:
        raise InvalidRecord(f"invalid JSON: {error}") from error
    if not isinstance(shape, dict):
        raise InvalidRecord("expected a JSON object")
    return shape, encoded


def parse_record(line: bytes, *, keeps_index: bool = False) -> tuple[Record, bytes, str | None]:
    """Parse a JSON line into its record, its `cute export` form, and the partition it names.

    The partition is None if the line names none. With `keeps_index`, the record has the Raft index
    from the line, for `KeyOrderCheck`. Raises InvalidRecord.
    """
    try:
        if parsed := parse_kcat_line(line):
            return parsed
    except (TypeError, ValueError, msgspec.ValidationError) as error:
        raise InvalidKcatMessage(f"kcat -J output: {error}") from error
    shape, said = _parse_object(line)
    strange = shape.keys() - FIELDS
    if strange or not shape.keys() & {"value", "value_b64"}:
        raise InvalidRecord(f"unknown field {min(strange)}" if strange else "missing value")
    source = shape["stream"] if isinstance(shape.get("stream"), str) else None
    index = shape["index"] if keeps_index and isinstance(shape.get("index"), int) else None
    try:
        if isinstance(shape.get("timestamp"), str):
            shape["timestamp"] = parse_moment(shape["timestamp"])
        if "offset" not in shape:
            _check_time(shape.get("timestamp"))
        given = decode_record(shape)
        # With its offset it stays a copy, whose headers the client leaves as they are.
        record = msgspec.structs.replace(build_record(given), offset=given.offset, index=index)
        return record, said, source
    except MalformedResponse as error:
        reasons = {binascii.Error: "invalid base64", AttributeError: "headers must be an object"}
        raise InvalidRecord(reasons.get(type(error.__cause__), str(error.__cause__))) from error
    except (TypeError, ValueError) as error:
        raise InvalidRecord(str(error)) from error


def _stringify_fields(shape: dict[str, object], line: bytes) -> None:
    """Replace a `key` or `value` field that is neither a string nor null by its original JSON text,
    so that numbers keep all their digits.
    """
    others = [name for name in ("key", "value") if not isinstance(shape.get(name), str | None)]
    if others:
        texts = msgspec.json.decode(line, type=dict[str, msgspec.Raw])
        shape |= {name: bytes(texts[name]).decode() for name in others}


def _check_time(ms: object) -> None:
    """Raise ValueError for a time that seems to be in seconds.

    Called only for records without an offset: the others come from a stream, with their times.
    """
    if isinstance(ms, int) and is_ambiguous_number(ms):
        wanted = 'expected ms since 1970, or seconds as "@1735045200"'
        raise ValueError(f"timestamp {ms} is {moment_text(ms)}: {wanted}")
