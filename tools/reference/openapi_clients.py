"""docs/openapi-clients.json: the full OpenAPI document, simplified for code generators.

- Bodies are JSON, and each field has one type: generators mishandle unions.
- A call sends only what the program has set. So nothing has a default, and optional lists and maps
  are nullable, because Java's models otherwise send them empty.
- A client survives an upgrade of the nodes. So responses allow more fields, and have no enums.
"""

from __future__ import annotations

import json
from typing import Final

from cute_logger.node.http.bodies import JSON
from cute_logger.node.http.responses import PROBLEM

from .openapi import Json

_ABOUT: Final = """\
The HTTP API of Cute Logger for code generators: JSON only, with one type for each field. The full
document, `/v1/openapi.json`, also has msgpack, plain bodies, streamed reads and downloads.

Any node accepts any request. Omit the fields that you do not set. Give each append and transaction
an `Idempotency-Key`, because HTTP libraries may resend a request. Times are in milliseconds.
"""
_NAMES: Final = {
    "NewRecord": "RecordInput",  # in Go, NewRecord is the constructor of Record
    "Job_TextRecord_": "Job",
    "Jobs_TextRecord_": "Jobs",
    "LetterPage_TextRecord_": "LetterPage",
    "ListedLetter_TextRecord_": "ListedLetter",
    "LogPage_TextLogRecord_": "LogPage",
    "TextLogRecord": "LogRecord",
}
_RESPONSE_NAMES: Final = _NAMES | {"StreamSettings": "StreamConfig", "QuotaBody": "Quota"}
"""Names in responses, where a type that requests also use needs a schema of its own."""
_DESCRIPTIONS: Final = {"StreamSettings": "Stream settings. Sizes are in bytes, durations in ms."}
_OMITTED_FIELDS: Final = {("CommitBody", "open")}
"""Fields that a generator could misuse: even an empty `open` ends the lease."""
_REQUIRED_FIELDS: Final = {"AlterBody": ["config"]}
"""Fields that stay required, because generated constructors take them as arguments."""
_OMITTED_PARAMETERS: Final = {
    "Content-Encoding",
    "Cute-Whole-Topics",
    "Last-Event-ID",
    "header.NAME",
    "if",
    "if_offset",
    "key_field",
    "redirect",
    "time_field",
    "whole_topics",
}
"""Parameters for other media types, and those that generated code cannot use."""
_NULL: Final = {"type": "null"}


def for_clients(full: Json) -> Json:
    """Derive the document for generators from the full one."""
    requests = _Schemas(full["components"]["schemas"], is_request=True)
    responses = _Schemas(full["components"]["schemas"], is_request=False)
    paths: dict[str, Json] = {}
    for path, operations in full["paths"].items():
        for method, operation in operations.items():
            if all(map(_is_json_or_empty, operation["responses"].values())):
                paths.setdefault(path, {})[method] = _operation(operation, requests, responses)
    if shared := requests.used.keys() & responses.used.keys():
        raise ValueError(f"{sorted(shared)} need entries in _RESPONSE_NAMES")
    schemas = dict(sorted((requests.used | responses.used).items()))
    return full | {
        "info": full["info"] | {"description": _ABOUT},
        "paths": paths,
        "components": {
            "schemas": schemas,
            "securitySchemes": full["components"]["securitySchemes"],
        },
    }


def _is_json_or_empty(response: Json) -> bool:
    return "content" not in response or not {JSON, PROBLEM}.isdisjoint(response["content"])


def _operation(full: Json, requests: _Schemas, responses: _Schemas) -> Json:
    operation = dict(full)
    if "parameters" in full:
        operation["parameters"] = [
            _parameter(parameter, requests)
            for parameter in full["parameters"]
            if parameter["name"] not in _OMITTED_PARAMETERS
        ]
    if "requestBody" in full:
        body = _alternatives(full["requestBody"]["content"][JSON]["schema"])[0]
        content = {JSON: {"schema": requests.convert(body)}}
        # Java sends an optional body that is missing as the text `null`.
        operation["requestBody"] = {"required": True, "content": content}
    # Only `redirect` causes a 307, and only a plain body a 204 instead of a 200.
    impossible = {"307", "204"} if "200" in full["responses"] else {"307"}
    operation["responses"] = {
        status: _response(response, responses)
        for status, response in full["responses"].items()
        if status not in impossible
    }
    return operation


def _parameter(full: Json, schemas: _Schemas) -> Json:
    kinds = _alternatives(full["schema"])
    if len(kinds) > 1 and not any(_type_of(kind) == "array" for kind in kinds):
        schema = {"type": "string"}  # in a URL, a number is text too
    else:
        schema = schemas.convert(full["schema"])
    return full | {"description": _describe(full["description"], full["schema"]), "schema": schema}


def _response(full: Json, schemas: _Schemas) -> Json:
    response = {"description": full["description"]}
    for media_type, content in full.get("content", {}).items():
        if media_type in (JSON, PROBLEM):
            body = _alternatives(content["schema"])[0]  # the others need an omitted parameter
            response["content"] = {media_type: {"schema": schemas.convert(body)}}
    return response


class _Schemas:
    """The conversion of the schemas of either requests or responses."""

    def __init__(self, full: Json, *, is_request: bool) -> None:
        self._full = full
        self._is_request = is_request
        self.used: Json = {}
        """The named schemas that the converted ones refer to."""

    def convert(self, full: Json) -> Json:
        """Return a schema with at most one type, and without null, default and description."""
        kinds = _alternatives(full)
        if not full or (len(kinds) > 1 and not self._is_request and "anyOf" in full):
            return {}
        kind = _preferred(kinds)
        if "$ref" in kind:
            return self._reference(kind["$ref"].rpartition("/")[2])
        schema: Json = {"type": _type_of(kind)}
        if schema["type"] == "integer":
            schema["format"] = "int64"
        elif schema["type"] == "number":
            schema["format"] = "double"
        elif schema["type"] == "array":
            schema["items"] = self.convert(kind.get("items", {}))
        elif "additionalProperties" in kind:
            values = kind["additionalProperties"]
            converted = self.convert(values)
            schema["additionalProperties"] = (
                _nullable(converted) if _has_null(values) else converted
            )
        elif "enum" in kind and self._is_request:
            schema["enum"] = kind["enum"]
        return schema

    def _reference(self, name: str) -> Json:
        new_name = (_NAMES if self._is_request else _RESPONSE_NAMES).get(name, name)
        if new_name not in self.used:
            self.used[new_name] = self._object(name)
        return {"$ref": f"#/components/schemas/{new_name}"}

    def _object(self, name: str) -> Json:
        full = self._full[name]
        required = _REQUIRED_FIELDS.get(name, full.get("required", []))
        schema: Json = {"type": "object"}
        if "description" in full:
            schema["description"] = _DESCRIPTIONS.get(name, full["description"])
        schema["properties"] = {
            field: self._field(field, about, is_required=field in required)
            for field, about in full["properties"].items()
            if (name, field) not in _OMITTED_FIELDS
        }
        if required:
            schema["required"] = required
        schema["additionalProperties"] = not self._is_request
        return schema

    def _field(self, name: str, full: Json, *, is_required: bool) -> Json:
        schema = self.convert(full)
        if not self._is_request:
            if _has_null(full):
                schema = _nullable(schema)
        elif not is_required and (name == "value" or schema.get("type") in ("array", "object")):
            # A null `value` is a tombstone. The extension keeps oapi-codegen from sending null.
            schema = _nullable(schema) | {"x-omitempty": True}
        if "$ref" in schema:
            return schema
        return schema | {"description": _describe(full["description"], full)}


def _alternatives(schema: Json) -> list[Json]:
    """Return the members of a union other than null; of any other schema, itself."""
    if isinstance(schema.get("type"), list):
        return [{"type": kind} for kind in schema["type"]]
    return [kind for kind in schema.get("anyOf", [schema]) if kind != _NULL]


def _preferred(kinds: list[Json]) -> Json:
    """Choose a union's list, which can also hold a single item, or else its first member."""
    return next((kind for kind in kinds if kind.get("type") == "array"), kinds[0])


def _type_of(schema: Json) -> str:
    if "type" in schema:
        return str(schema["type"])
    return "string" if isinstance(schema["enum"][0], str) else "integer"


def _has_null(schema: Json) -> bool:
    return _NULL in schema.get("anyOf", ())


def _nullable(schema: Json) -> Json:
    if "$ref" in schema:
        return {"anyOf": [schema, _NULL]}
    return schema | {"type": [schema["type"], "null"]} if schema else schema


def _describe(text: str, schema: Json) -> str:
    """Return a description that also gives the schema's default."""
    default = schema.get("default")
    return text if default in (None, "", [], {}) else f"{text} Default: {json.dumps(default)}."
