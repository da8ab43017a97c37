"""docs/openapi.json: the HTTP API as OpenAPI 3.1, generated from the route table and the request
and response types.
"""

from __future__ import annotations

import re
import sys
from collections import defaultdict
from collections.abc import Iterable, Iterator
from http import HTTPStatus
from typing import Any, Final, Literal, get_args, get_origin, get_type_hints

import msgspec
from msgspec import UnsetType, inspect

from cute_logger.node.http.bodies import BATCHES, JSON, JSON_LINES, MSGPACK, TEXT, BodyTypes
from cute_logger.node.http.handlers import events, health
from cute_logger.node.http.handlers.cluster import get_cluster
from cute_logger.node.http.handlers.descriptions import TopicInfo
from cute_logger.node.http.handlers.global_order.events import LogHeartbeat
from cute_logger.node.http.handlers.global_order.log import read_log
from cute_logger.node.http.handlers.reads import read_records
from cute_logger.node.http.handlers.records import append_records
from cute_logger.node.http.handlers.streams import delete_stream, patch_stream, trim_stream
from cute_logger.node.http.handlers.tx import transact
from cute_logger.node.http.ingest.lines import append_lines
from cute_logger.node.http.ingest.otlp import PROTOBUF, export_logs
from cute_logger.node.http.responses import PROBLEM
from cute_logger.node.http.routes import ROUTES, Route, get_metrics
from cute_logger.node.requests.nulls import TOLERATED
from cute_logger.node.requests.problems import TABLE, Facts
from cute_logger.node.requests.queries import LevelQuery, Query, StreamQuery
from cute_logger.node.requests.reads.log_forms import LOG
from cute_logger.node.setting_values import Choice, Number
from cute_logger.node.stream_settings import STREAM_SETTINGS, StreamSetting
from cute_logger.replication.model.types import StreamInfo

from .docstrings import attributes, paragraphs
from .words import (
    ABOUT,
    CODES,
    IN_PATH,
    NAMES,
    OF_BATCHES,
    REQUEST_HEADERS,
    RESPONSE_HEADERS,
    WORDS,
)

Json = dict[str, Any]

_REF: Final = "#/components/schemas/{name}"
_BYTES: Final = {"type": "string", "contentMediaType": "application/octet-stream"}
"""The schema of bytes in msgpack."""
_PLAIN: Final[dict[object, Json]] = {
    str: {"text/plain": {"schema": {"type": "string"}}},
    dict: {JSON: {"schema": {"type": "object"}}},
    bytes: {"application/octet-stream": {"schema": {"type": "string"}}},
}
"""The content of responses that are plain Python types, by type."""


def document() -> Json:
    schemas = _schemas()
    paths: dict[str, Json] = defaultdict(dict)
    tags: dict[str, str] = {}
    for route in ROUTES:
        module = sys.modules[route.handler.__module__]
        if route.handler == get_metrics:  # its own module is imported lazily
            module = health
        tag = module.__name__.rpartition(".")[2]
        tags[tag] = paragraphs(module)[0]
        paths[route.path][route.method.lower()] = _operation(route, tag)
    return {
        "openapi": "3.1.0",
        "info": {
            "title": "Cute Logger",
            "version": "1",
            "description": ABOUT,
            "license": {"name": "Apache-2.0", "identifier": "Apache-2.0"},
        },
        "servers": [{"url": "/", "description": "The node that serves this document."}],
        "security": [{}, {"token": []}],
        "tags": [{"name": name, "description": text} for name, text in tags.items()],
        "paths": paths,
        "components": {
            "schemas": schemas,
            "headers": {
                name: {"description": text, "schema": {"type": "string"}}
                for name, text in (RESPONSE_HEADERS | OF_BATCHES).items()
            },
            "securitySchemes": {"token": {"type": "http", "scheme": "bearer"}},
        },
    }


def _operation(route: Route, tag: str) -> Json:
    summary, *rest = paragraphs(route.handler)
    name = route.handler.__name__
    operation: Json = {
        "operationId": f"{name}_head" if route.method == "HEAD" else name,
        "tags": [tag],
        "summary": summary.rstrip("."),
    }
    if rest:
        operation["description"] = "\n\n".join(rest)
    if parameters := list(_parameters(route)):
        operation["parameters"] = parameters
    if route.body is not None:
        body = inspect.type_info(route.body.json)
        assert isinstance(body, inspect.StructType)
        operation["requestBody"] = {
            "required": any(field.required for field in body.fields),
            "content": _content(route.body),
        }
    operation["responses"] = _responses(route)
    if route.handler == append_records:
        _add_plain_bodies(operation)
    elif route.handler == export_logs:
        _as_otlp(operation)
    elif route.handler == append_lines:
        content: Json = {kind: {"schema": {"type": "string"}} for kind in (TEXT, JSON_LINES[0])}
        content[JSON] = {"schema": {"type": "array", "items": {}}}
        operation["requestBody"] = {"required": False, "content": content}
    return operation


def _add_plain_bodies(operation: Json) -> None:
    content = operation["requestBody"]["content"]
    content[JSON]["schema"] = {"anyOf": [content[JSON]["schema"], {"type": "array", "items": {}}]}
    content |= {kind: {"schema": {"type": "string"}} for kind in (TEXT, JSON_LINES[0])}
    operation["responses"]["204"] = {"description": "A plain body has no records."}


def _as_otlp(operation: Json) -> None:
    """Give an operation OTLP's bodies and statuses; its specification defines the messages."""
    content = {JSON: {"schema": {"type": "object"}}, PROTOBUF: {"schema": _BYTES}}
    operation["requestBody"] = {"required": False, "content": content}
    responses = operation["responses"]
    responses["503"]["description"] += "\n\n" + responses.pop("507")["description"]
    responses["415"] = {"description": "The `Content-Type` is neither of OTLP's."}
    for response in responses.values():
        response["content"] = content


# ---- requests


def _parameters(route: Route) -> Iterator[Json]:
    for name in re.findall(r"{(\w+)}", route.path):
        yield _parameter("path", name, IN_PATH[name], {"type": "string"}, required=True)
    if route.query is not None:
        fields, needed = _fields(route.query)
        for name, schema in fields.items():
            text = schema.pop("description")
            if schema.get("type") == "object":  # a family of parameters, each a text
                schema = {"type": "string"}
            yield _parameter("query", name, text, schema, required=name in needed)
    for name in _request_headers(route):
        yield _parameter("header", name, REQUEST_HEADERS[name], {"type": "string"})


def _parameter(place: str, name: str, text: str, schema: Json, *, required: bool = False) -> Json:
    return {
        "name": name,
        "in": place,
        "description": text,
        "required": required,
        "schema": schema,
    }


def _request_headers(route: Route) -> Iterator[str]:
    if route.handler in (export_logs, append_lines):
        yield "Cute-Stream"
    if route.handler is export_logs:
        yield "Cute-Parse"
        yield "Cute-Time-Zone"
    if route.handler in (append_records, transact, export_logs, append_lines):
        yield "Idempotency-Key"
        yield "Content-Encoding"
    if route.handler in (read_records, read_log):
        yield "Last-Event-ID"
    if route.handler is get_cluster:
        yield "Cute-Uploads"
    if "{stream}" in route.path or route.handler in (transact, export_logs, append_lines):
        yield "Cute-First-Partition"
    if route.takes_attempts:
        yield "Cute-Attempt"
    if route.handler in (delete_stream, patch_stream, trim_stream):
        yield "Cute-If-Stream-Id"
    if route.query is not None:
        yield from _headers_of_query(route.query)
    yield "Cute-Request-Id"


def _headers_of_query(query: type[msgspec.Struct]) -> Iterator[str]:
    if issubclass(query, StreamQuery):
        yield "Cute-Stream-Id"
    if "whole_topics" in query.__struct_fields__:
        yield "Cute-Whole-Topics"
    if issubclass(query, LevelQuery):
        yield "Cute-Prefer-Index"
    yield "Cute-Cluster"


# ---- responses


def _responses(route: Route) -> Json:
    responses: Json = {}
    for status in route.statuses:
        responses[str(status)] = _success(route, HTTPStatus(status))
    if route.on_leader:
        responses["307"] = {
            "description": "With `redirect=1`: the leader's address.",
            "headers": {"Location": {"schema": {"type": "string"}}},
        }
    by_status: dict[int, list[str]] = defaultdict(list)
    for code in codes_of(route):
        by_status[TABLE[code].status].append(code)
    for status, codes in sorted(by_status.items()):
        lines = [f"`{code}`: {TABLE[code].title}. {TABLE[code].help}" for code in codes]
        answer: Json = {"description": "\n\n".join(lines)}
        if status in (429, 503):
            answer["headers"] = {"Retry-After": {"schema": {"type": "string"}}}
        if route.method != "HEAD":
            only = {"properties": {"code": {"enum": codes}}}
            answer["content"] = {PROBLEM: {"schema": _ref("Problem") | only}}
        responses[str(status)] = answer
    return responses


def _success(route: Route, status: HTTPStatus) -> Json:
    answer: Json = {"description": status.phrase, "headers": _headers(RESPONSE_HEADERS)}
    if route.method == "HEAD" or route.returns is None:
        return answer
    if route.returns in _PLAIN:
        answer["content"] = _PLAIN[route.returns]
        return answer
    form = route.returns if isinstance(route.returns, BodyTypes) else BodyTypes(route.returns)
    answer["content"] = _content(form)
    if route.returns is StreamInfo:
        topic = _content(BodyTypes(TopicInfo))
        for kind, content in answer["content"].items():
            content["schema"] = {"anyOf": [content["schema"], topic[kind]["schema"]]}
    if form.takes_batches:
        answer["headers"] |= _headers(OF_BATCHES)
        answer["content"] |= {kind: {"schema": {"type": "string"}} for kind in events.FORMS}
    if route.handler == read_log:
        kinds = *events.FORMS, LOG
        answer["content"] |= {kind: {"schema": {"type": "string"}} for kind in kinds}
    return answer


def _headers(names: Iterable[str]) -> Json:
    return {name: {"$ref": f"#/components/headers/{name}"} for name in names}


def codes_of(route: Route) -> list[str]:
    """Return the codes of all errors that the route may return, in the table's order."""
    codes = {"throttled", "forbidden", *CODES.get(route.handler.__name__, ())}
    if route.query is not None:
        codes |= {
            "invalid_request",
            "session_lost",
            "not_ready",
            "shutting_down",
        }
        if issubclass(route.query, LevelQuery):
            codes |= {"no_leader", "not_caught_up", "too_stale"}
        if issubclass(route.query, StreamQuery):
            codes.add("stream_replaced")
    if route.needs is not None:
        codes.add("unauthenticated")
    if route.traits.needs_partition is not None:
        codes.add("partition_required")
    if route.copies:
        codes.add("no_leader")
    if route.on_leader:
        codes |= {"no_leader", "outcome_unknown", "disk_full"}
    if route.takes_attempts:
        codes.add("stale_ticket")
    if route.body is not None or route.takes_attempts:
        codes.add("batch_too_large")
    if "{stream}" in route.path and 201 not in route.statuses:
        codes.add("unknown_stream")
    return [code for code in TABLE if code in codes]


# ---- types


class Problem(Facts, kw_only=True):
    """An error response (RFC 9457)."""

    type: str
    """`urn:cute-logger:problem:` and the code."""
    title: str
    """A short description of the code."""
    status: int
    """The HTTP status code."""
    detail: str
    """A human-readable explanation of this error."""
    code: str
    """A stable, machine-readable error code."""
    retryable: bool
    """The same request may succeed later."""
    side_effect: Literal["none", "maybe"]
    """`none`: nothing was written, and never will be. `maybe`: the outcome is unknown."""
    request_id: str
    """The request's id, as in the header `Cute-Request-Id` and in the logs."""


def _schemas() -> Json:
    """Return the schemas of all request and response bodies, and of their nested types."""
    kinds: list[Any] = [Problem, events.Gap, events.Heartbeat, LogHeartbeat, TopicInfo]
    for route in ROUTES:
        for kind in (route.body, route.returns):
            if isinstance(kind, BodyTypes):
                kinds += [each for each in (kind.json, kind.msgpack) if each is not None]
            elif kind is not None and kind not in _PLAIN:
                kinds.append(kind)
    schemas = {_name(name): schema for name, schema in _components(kinds).items()}
    schemas["Problem"]["properties"]["code"]["enum"] = list(TABLE)
    _require_fields(schemas["ClusterStatus"], through="waits_for", never_null="feature_level")
    _require_fields(schemas["NodeStatus"], through="settings", never_null="raft")
    schemas["StreamSettings"] = {
        "type": "object",
        "description": "Stream settings. Numbers may be strings with a unit: `64MiB`, `7d`.",
        "properties": {name: _setting(each) for name, each in STREAM_SETTINGS.items()},
        "additionalProperties": False,
    }
    return dict(sorted(schemas.items()))


def _require_fields(schema: Json, *, through: str, never_null: str) -> None:
    """Mark the leading fields as required: their defaults are for clients of the oldest nodes."""
    fields = schema["properties"]
    names = list(fields)
    schema["required"] = names[: names.index(through) + 1]
    for name in schema["required"]:
        fields[name].pop("default", None)
    kind, _null = fields[never_null].pop("anyOf")
    fields[never_null] = kind | fields[never_null]


def _components(kinds: list[Any]) -> dict[str, Json]:
    """Return the schemas of `kinds` and of all types in them, by their names in the code."""
    classes = {each.__name__: each for kind in kinds for each in _classes(inspect.type_info(kind))}
    _, schemas = msgspec.json.schema_components(kinds, ref_template=_REF)
    for name, schema in schemas.items():
        described = attributes(classes[name.partition("_")[0]])
        schema["title"] = _name(name)
        if "description" in schema:
            schema["description"] = _with_null(schema["description"])
        kinds_of = get_type_hints(classes[name.partition("_")[0]])
        schema["required"] = [
            field for field in schema["required"] if UnsetType not in get_args(kinds_of.get(field))
        ]
        for field, about in schema["properties"].items():
            text = described.get(field) or WORDS.get(field)
            if text is None:
                raise ValueError(f"{name}.{field} has no docstring")
            if field == "config":
                about = {"$ref": "#/components/schemas/StreamSettings"}
            schema["properties"][field] = _whole(_documented(about)) | {
                "description": _with_null(text)
            }
    return schemas


def _documented(field: Json) -> Json:
    """Return a field's schema without the forms that are merely tolerated."""
    if "anyOf" not in field:
        return field
    kinds: list[Json] = [kind for kind in field["anyOf"] if kind.get("title") != TOLERATED]
    rest = {key: value for key, value in field.items() if key != "anyOf"}
    return (kinds[0] if len(kinds) == 1 else {"anyOf": kinds}) | rest


def _with_null(text: str) -> str:
    """Return a docstring with JSON's word for None."""
    return re.sub(r"\bNone\b", "null", text)


def _classes(info: object) -> Iterator[type]:
    """Yield the class of a type, and those of all fields in it."""
    if isinstance(info, inspect.StructType | inspect.DataclassType):
        yield get_origin(info.cls) or info.cls
        inner: Iterable[object] = [field.type for field in info.fields]
    else:
        inner = getattr(info, "types", ()) or [
            getattr(info, name, None) for name in ("item_type", "value_type")
        ]
    for each in inner:
        if each is not None:
            yield from _classes(each)


def _whole(schema: Any) -> Any:
    """Return a schema with public type names, 64-bit integers and binary fields."""
    if isinstance(schema, list):
        return [_whole(each) for each in schema]
    if not isinstance(schema, dict):
        return schema
    if not schema:
        return {"anyOf": [_BYTES, {"type": "null"}]}
    if schema.get("contentEncoding") == "base64":
        return _BYTES
    changed = {key: value if key == "default" else _whole(value) for key, value in schema.items()}
    if schema.get("type") == "integer":
        changed["format"] = "int64"
    if schema.get("format") == "date-time":
        changed.pop("pattern", None)  # the format implies it
    if schema.get("items") is False and schema["maxItems"] == len(schema["prefixItems"]):
        del changed["items"]  # redundant, and openapi-python-client rejects it
    if "$ref" in schema:
        changed = _ref(_name(schema["$ref"].rpartition("/")[2]))
    return changed


def _name(name: str) -> str:
    return NAMES.get(name, name)


def _ref(name: str) -> Json:
    return {"$ref": _REF.format(name=name)}


def _content(form: BodyTypes[Any]) -> Json:
    """Return the media types of a request or response body, each with its schema."""
    content: Json = {
        JSON: {"schema": _schema(form.json)},
        MSGPACK: {"schema": _schema(form.msgpack or form.json)},
    }
    if form.takes_batches:
        content[BATCHES] = {"schema": _BYTES}
    return content


def _schema(kind: Any) -> Any:
    (schema,), _ = msgspec.json.schema_components([kind], ref_template=_REF)
    return _whole(schema)


def _fields(query: type[Query]) -> tuple[Json, list[str]]:
    """Return a query's parameters with their schemas, and the names of the required ones."""
    schema = _components([query])[query.__name__]
    return schema["properties"], schema["required"]


def _setting(setting: StreamSetting) -> Json:
    about: Json = {"description": setting.help, "default": setting.default}
    if isinstance(setting.parse, Choice):
        return about | {"type": "string", "enum": list(setting.parse.words)}
    if isinstance(setting.parse, Number):
        low, high = setting.parse.low, setting.parse.high
        return about | {"type": ["integer", "string"], "minimum": low, "maximum": high}
    kind = "boolean" if isinstance(setting.default, bool) else "string"
    return about | {"type": [kind, "number"] if kind == "string" else kind}
