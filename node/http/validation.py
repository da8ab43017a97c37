"""Errors for malformed input: they name the field, the expected and the received value.

This code runs only after a request was refused, so it need not be fast.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from functools import cache
from typing import Any, Final

import msgspec
from msgspec import inspect

from ..requests.problems import Problem, invalid
from ..requests.queries import OFFSET_HINTS, AppendQuery, ReadQuery
from ..suggestions import closest_name, is_similar, unknown_name_message

EXPECTED_TIME: Final = "Expected int (ms) or a time with a zone, such as 2026-01-31T12:00:00Z"
_MESSAGE = re.compile(r"(?P<text>.*?)(?: - at (?P<path>`\$[^`]*`))?", re.DOTALL)
_STEP = re.compile(r"\.([^.\[\]`]+)|\[([0-9]+)\]|(\[\.\.\.\])")
_FAULT = re.compile(r"(?:JSON is malformed: )?(?P<text>.*?)(?: \(byte (?P<at>\d+)\))?", re.DOTALL)
_FAULTS: Final = {
    "Input data was truncated": "unexpected end of input",
    "object keys must be strings": "object keys need double quotes",
    "trailing characters": "unexpected data after the value",
}
"""Clearer wordings of msgspec's JSON syntax errors, by original message."""
_HALF_AT_END: Final = re.compile(rb'\\u[dD][89abAB]..[^"]*"')
"""A JSON string that ends in a lone high surrogate, which msgspec reports as truncated input."""
_UNKNOWN = re.compile(r"Object contains unknown field `(?P<name>.*)`", re.DOTALL)
_MISSING = re.compile(r"Object missing required field `(?P<name>.*)`", re.DOTALL)


_KINDS: Final = {
    "array": list,
    "bool": bool,
    "float": float,
    "int": int,
    "null": type(None),
    "object": dict,
    "str": str,
}


def validation_problem(
    error: msgspec.ValidationError, wanted: type, came: Any, *, what: str
) -> Problem:
    """Convert a msgspec validation error into a Problem that names the invalid field.

    `wanted` is the expected type, and `came` is the input decoded without a type.

    `what` is `field` or `parameter`. If `came` is NOTHING, the problem does not quote it.
    """
    message = _MESSAGE.fullmatch(str(error))
    assert message is not None
    text, steps = message["text"], list(_path_steps(message["path"] or ""))
    if found := _UNKNOWN.fullmatch(text):
        known = _field_names(wanted, steps)
        if home := _parent_field(wanted, steps, found["name"]):
            return invalid(
                _format_path([*steps, found["name"]]), f"belongs in {home}", nearest=home
            )
        name, near = _format_path([*steps, found["name"]]), closest_name(found["name"], known)
        detail = unknown_name_message(what, found["name"], known)
        if (what, name) == ("parameter", "partition"):
            return invalid(name, f"unknown parameter. {_partition_advice(wanted)}", nearest=near)
        if not steps and (instead := getattr(wanted, "INSTEAD", None)):  # where it may belong
            if not (near and is_similar(found["name"], near)):
                return invalid(name, f"unknown {what}. {instead}")
            detail += f". {instead}"
        return invalid(name, detail, nearest=near)
    if found := _MISSING.fullmatch(text):
        return invalid(_format_path([*steps, found["name"]]), f"missing required {what}")
    steps = _with_dict_key(came, steps, text)
    value = _value_at(came, steps)
    detail = text.replace("`", "")
    if text.startswith("Invalid enum value"):
        detail = f"expected one of {', '.join(_choices(wanted, steps))}"
    elif what == "field" and steps[-1:] == ["timestamp"] and "str" in text.partition(", got")[0]:
        detail = EXPECTED_TIME
    elif what == "parameter" and isinstance(value, str) and _format_path(steps) in OFFSET_HINTS:
        detail = OFFSET_HINTS[_format_path(steps)]
    elif what == "field":
        detail = _describe_type_error(detail, wanted, steps, value)
    if value is not NOTHING:
        detail += f"; got {_excerpt(value)}"
    return invalid(_format_path(steps) or "body", detail)


def _partition_advice(query: type) -> str:
    advice = "A partition is addressed as a stream: NAME@0, NAME@1 and so on"
    if issubclass(query, ReadQuery):
        return f"{advice}. GET /v1/log?streams=NAME reads or follows all of them"
    if issubclass(query, AppendQuery):
        return f"{advice}. An append to NAME goes to its key's partition"
    return f"{advice}. GET /v1/streams/NAME lists them"


def _describe_type_error(
    detail: str, wanted: type, steps: list[str | int | None], value: object
) -> str:
    """Reword msgspec's type error with JSON type names, and add a hint on how to fix it."""
    expected, _, got = detail.partition(", got ")
    expected = re.sub(r"\bstr\b", "text", expected).replace(" | ", " or ")
    if value is NOTHING:
        return f"{expected}, got {got}" if got else expected
    if not steps:
        needed = _field_names(wanted, steps, only_needed=True)
        return f'{expected} such as {{"{needed[0]}": …}}' if needed else expected
    if "text" in expected and type(value) in (int, float, bool):
        return f"{expected}: put it in quotes"
    if "text" in expected and isinstance(value, dict | list):
        return f"{expected}: encode it as a JSON string"
    return expected


def _with_dict_key(came: Any, steps: list[str | int | None], text: str) -> list[str | int | None]:
    """Fill in the dict key that msgspec omits from the error path `steps`.

    The key chosen is the first one whose value has the type that the error reports.
    """
    got = _KINDS.get(text.rpartition("got `")[2].rstrip("`"))
    if None not in steps or got is None:
        return steps
    at = steps.index(None)
    inner = _value_at(came, steps[:at])
    names = (
        [name for name, each in inner.items() if type(each) is got] if type(inner) is dict else []
    )
    return [*steps[:at], names[0], *steps[at + 1 :]] if names else steps


def json_error(error: Exception, raw: bytes) -> str:
    """Describe the syntax error in the JSON `raw`, with line and column."""
    try:
        raw.decode()
    except UnicodeDecodeError as wrong:
        text, at = f"byte 0x{raw[wrong.start]:02x} is not UTF-8", wrong.start
    else:
        fault = _FAULT.fullmatch(str(error))
        assert fault is not None
        text = _FAULTS.get(fault["text"], fault["text"])
        at = len(raw) if fault["at"] is None else int(fault["at"])
        at -= fault["text"] == "trailing characters"  # the first of them was read
        if "surrogate" in fault["text"] or _HALF_AT_END.search(raw, len(raw) - 11):
            text, at = "unpaired surrogate", raw.rfind(b"\\u", 0, at)
    start = raw.rfind(b"\n", 0, at) + 1
    column = len(raw[start:at].decode(errors="replace")) + 1
    line = raw.count(b"\n", 0, at) + 1
    return f"{text}, at line {line}, column {column}"


def _path_steps(path: str) -> Iterator[str | int | None]:
    """Yield the field names and list indexes of a msgspec error path; None for a dict key."""
    for name, position, _ in _STEP.findall(path):
        yield name or (int(position) if position else None)


def _format_path(steps: list[str | int | None]) -> str:
    name = ""
    for step in steps:
        if isinstance(step, str):
            name += f".{step[:100]}" if name else step[:100]
        else:
            name += "[…]" if step is None else f"[{step}]"
    return name


NOTHING = object()
"""The sentinel for a value that is missing or unknown."""


def _value_at(value: Any, steps: list[str | int | None]) -> Any:
    for step in steps:
        try:
            value = value[step]
        except KeyError, IndexError, TypeError:
            return NOTHING
    return value


def _excerpt(value: object) -> str:
    if isinstance(value, dict):
        return f"an object of {len(value)} fields"
    if isinstance(value, list):
        return f"an array of {len(value)}"
    if value is None or isinstance(value, bool):
        return json.dumps(value)
    text = repr(value[:80] if isinstance(value, str | bytes) else value)
    return text if len(text) <= 80 else text[:79] + "…"


def _field_names(
    wanted: type, steps: list[str | int | None], *, only_needed: bool = False
) -> list[str]:
    """Return the field names of the struct at the path `steps`, or only the required ones."""
    found = _struct_or_list(_type_at(wanted, steps))
    if isinstance(found, inspect.StructType):
        return [each.encode_name for each in found.fields if each.required or not only_needed]
    return []


def _parent_field(wanted: type, steps: list[str | int | None], name: str) -> str | None:
    """Return the field of the struct at the path `steps` under which the unknown `name` belongs."""
    found = _struct_or_list(_type_at(wanted, steps))
    for field in found.fields if isinstance(found, inspect.StructType) else ():
        inner = _struct_or_list(field.type)
        if isinstance(inner, inspect.ListType):
            inner = _struct_or_list(inner.item_type)
        if isinstance(inner, inspect.StructType):
            if name in (each.encode_name for each in inner.fields):
                return field.encode_name
        elif isinstance(inner, inspect.DictType) and "." in name:  # a stream's setting
            return field.encode_name
    return None


def _choices(wanted: type, steps: list[str | int | None]) -> list[str]:
    """Return the allowed values of the Literal type at the path `steps`."""
    found = _type_at(wanted, steps)
    kinds = found.types if isinstance(found, inspect.UnionType) else (found,)
    literals = [kind for kind in kinds if isinstance(kind, inspect.LiteralType)]
    return [str(value) for literal in literals for value in literal.values]


_type_info = cache(inspect.type_info)
"""Cached `type_info`: inspecting a type takes longer than building the rest of the error."""


def _type_at(wanted: type, steps: list[str | int | None]) -> inspect.Type | None:
    """Return the type at the path `steps` within `wanted`; None if the path matches no field."""
    current: inspect.Type | None = _type_info(wanted)
    for step in steps:
        current = _struct_or_list(current)
        if isinstance(current, inspect.ListType):
            current = current.item_type
        elif isinstance(current, inspect.StructType):
            current = next((f.type for f in current.fields if f.encode_name == step), None)
    return current


def _struct_or_list(info: inspect.Type | None) -> inspect.Type | None:
    if isinstance(info, inspect.UnionType):
        for choice in info.types:
            if isinstance(choice, inspect.StructType | inspect.ListType | inspect.DictType):
                return choice
    return info
