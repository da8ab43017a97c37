"""Detection of input formats that were given to the wrong command, to suggest the right one."""

from __future__ import annotations

import json
import re
from typing import Final, NamedTuple

from .columns import FIELDS, TABLE_REFUSAL, field_named, has_value, is_printed_table
from .csv_layout import columns_in
from .kcat import KCAT_FIELDS
from .rows import FENCE, first_value, is_commented_json


class InputFormat(NamedTuple):
    name: str
    program: str = ""
    """A filter that converts the whole input for `command`; empty if none is needed."""
    command: str = "import"
    """The `cute` command that takes the input; empty if there is none."""
    is_rows: bool = False
    """True if the suggested `command` needs the `--rows` option."""
    needs_encoding: bool = False
    """True if it also needs `--encoding`."""


_OBJECTS: Final = {
    KCAT_FIELDS: InputFormat("it is kcat -J output, but not one object per line", is_rows=True),
    frozenset({"__REALTIME_TIMESTAMP"}): InputFormat(
        "it is a systemd journal entry",
        "jq -c '{value: tojson, timestamp: (.__REALTIME_TIMESTAMP | tonumber / 1000 | floor)}'",
    ),
    frozenset({"log", "time"}): InputFormat(
        "it is a container log line",
        """jq -c 'if .log then {value: (.log | rtrimstr("\\n")), timestamp: .time} else . end'""",
    ),
    frozenset({"records"}): InputFormat("it is an HTTP API response", "jq -c '.records[]'"),
}
"""Known formats of JSON objects, keyed by the field names that identify them."""
PLAIN_TEXT: Final = InputFormat("it is plain text", command="produce")
_OTHER_OBJECT: Final = InputFormat("it is an object with other fields", command="produce")
_LAID_OUT: Final = InputFormat("it is JSON, but not one object per line", is_rows=True)
_NOT_UTF8: Final = InputFormat("it is not UTF-8", is_rows=True, needs_encoding=True)
_ARRAY: Final = InputFormat("it is an array, not an object", is_rows=True)
_FENCED: Final = InputFormat("it marks a Markdown code block: remove both such lines", command="")
_COMMENT: Final = InputFormat("it is a comment, which JSON cannot have: remove it", command="")
_PRINTED_TABLE: Final = InputFormat(TABLE_REFUSAL, command="")

_ADJACENT: Final = re.compile(rb"\}\r?\{")
_CONTAINER_LINE: Final = re.compile(rb"[0-9]{4}-[0-9-]{5}T\S+ (stdout|stderr) [FP] ")
_CONTAINER_TEXT: Final = InputFormat(
    "it is a container log line",
    # Not jq: these lines have whatever bytes the container wrote.
    "python3 -c 'import base64, re, sys; sys.stdout.buffer.writelines(re.sub("
    r'rb"^(\S+) std(?:out|err) [FP] (.*)", lambda m: b"""{"timestamp": "%b", "value_b64": "%b"}"""'
    " % (m[1], base64.b64encode(m[2])), line) for line in sys.stdin.buffer)'",
)


def detect_format(line: bytes, *, is_first: bool, text: bytes = b"") -> InputFormat | None:
    """Detect the format of a line that is not a record; None if it is a malformed record.

    `text` is the input so far, from this line on. After other records, a command is suggested only
    if it leaves those unchanged.
    """
    if line.startswith(FENCE.encode()):
        return _FENCED
    if is_first and is_commented_json(text):
        return _COMMENT
    form = _format_of_line(line, is_first=is_first)
    if form in (_LAID_OUT, _NOT_UTF8) and not is_first:
        return form
    if form in (_LAID_OUT, _NOT_UTF8, _ARRAY) and is_first:
        return _format_of_values(form, text or line)
    return form if form is None or is_first else InputFormat(form.name, command="")


def is_exported_record(line: bytes) -> bool:
    """Return whether a line has the fields that `cute export` and `cute read --json` print."""
    if b'"offset"' not in line:
        return False
    try:
        value = json.loads(line)
    except ValueError, RecursionError:
        return False
    fields = value.keys() - {"append_time"} if isinstance(value, dict) else set()
    return {"offset", "timestamp", "headers"} <= fields <= FIELDS


def is_multiline_json(lines: list[bytes]) -> bool:
    """Return whether the first line opens a JSON array or object, and leaves it open."""
    first = next((line.strip() for line in lines if line.strip()), b"")
    if not first.startswith((b"[", b"{")):
        return False
    try:
        json.loads(first)
    except json.JSONDecodeError as error:
        return error.pos == len(error.doc)
    except ValueError, RecursionError:
        pass
    return False


def _format_of_values(form: InputFormat, text: bytes) -> InputFormat:
    """Refine the detected format `form` by the fields of the first JSON value in `text`."""
    value = first_value(text)
    if value is None or _is_record(value):
        return form
    if isinstance(value, dict):
        for fields, known in _OBJECTS.items():
            if fields <= value.keys() and (form == _LAID_OUT or known.is_rows):
                return known
    return form._replace(command="produce")


def _is_record(value: object) -> bool:
    fields = value.keys() if isinstance(value, dict) else frozenset[str]()
    return bool(fields & {"value", "value_b64"}) and fields <= FIELDS


def _format_of_line(line: bytes, *, is_first: bool) -> InputFormat | None:
    if _CONTAINER_LINE.match(line):
        return _CONTAINER_TEXT
    try:
        shape = json.loads(line)
    except UnicodeDecodeError:
        return _NOT_UTF8 if line.endswith((b"}", b"]")) else None
    except ValueError, RecursionError:
        return _format_of_text(line, is_first=is_first)
    if isinstance(shape, list):
        return _ARRAY
    if not isinstance(shape, dict):
        return _format_of_text(line, is_first=is_first)
    for fields, form in _OBJECTS.items():
        if fields <= shape.keys():
            return form
    if not shape.keys() & {"value", "value_b64"}:
        return None if shape.keys() <= FIELDS else _OTHER_OBJECT
    return None


def _format_of_text(line: bytes, *, is_first: bool) -> InputFormat | None:
    if line.startswith(b"["):
        return _ARRAY
    if line.startswith(b"{"):
        return None if line.endswith(b"}") and not _ADJACENT.search(line) else _LAID_OUT
    names = columns_in(line) if is_first else []
    if not names:
        return PLAIN_TEXT
    if is_printed_table(names):
        return _PRINTED_TABLE
    command = "import" if has_value(names) and all(map(field_named, names)) else "produce"
    return InputFormat("it is CSV", command=command, is_rows=True)
