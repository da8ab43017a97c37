"""The OpenAPI document is valid, is served, and lists every request header."""

from __future__ import annotations

import json
import re

import pytest
from jsonschema import Draft202012Validator, validate
from openapi_spec_validator import OpenAPIV31SpecValidator

from tools.reference.pages import DOCS, ROOT
from tools.reference.words import REQUEST_HEADERS

pytestmark = pytest.mark.slow

DOCUMENT = json.loads((DOCS / "openapi.json").read_text())
FOR_CLIENTS = json.loads((DOCS / "openapi-clients.json").read_text())
OF_HTTP = re.compile(
    r"Accept|Allow|Access-.*|Authorization|Content-.*|Expect|Host|Origin|Sec-.*|Cute-Forwarded"
)


def test_document_is_valid_openapi() -> None:
    assert not list(OpenAPIV31SpecValidator(DOCUMENT).iter_errors())


def test_header_pairs_are_bounded_without_a_boolean_schema() -> None:
    """openapi-python-client generates nothing from a document with `"items": false`."""
    assert not re.findall('"items": (?:false|true)', json.dumps(DOCUMENT))
    schema = DOCUMENT["components"]["schemas"]["NewRecord"]["properties"]["header_list"]
    is_valid = Draft202012Validator(schema).is_valid
    assert [is_valid([["a"] * count]) for count in (1, 2, 3)] == [False, True, False]


def test_document_for_generators_has_only_json_and_no_defaults() -> None:
    text = json.dumps(FOR_CLIENTS)
    media_types = set(re.findall(r'"([^"]+/[^"]+)": {"schema"', text))
    assert media_types == {"application/json", "application/problem+json"}
    assert not re.findall(r'"(?:default|prefixItems|oneOf)":|"\$ref": "[^"]+",', text)
    referenced = set(re.findall(r"#/components/schemas/(\w+)", text))
    assert referenced == FOR_CLIENTS["components"]["schemas"].keys()


def test_generated_models_have_one_type_and_send_no_unset_field() -> None:
    schemas = FOR_CLIENTS["components"]["schemas"]
    assert "open" not in schemas["CommitBody"]["properties"]
    for schema in schemas.values():
        is_request = not schema["additionalProperties"]
        for name, field in schema["properties"].items():
            kind = field.get("type")
            assert not isinstance(kind, list) or kind[1:] == ["null"], name
            assert field.get("anyOf", [])[1:] in ([], [{"type": "null"}]), name
            assert is_request or "enum" not in field, name
            if is_request and name not in schema.get("required", ()):
                assert kind not in ("array", "object"), name


async def test_responses_match_the_document_for_generators(node) -> None:
    await node.create("orders")
    await node.append("orders", "a", None)
    for path in "/v1/cluster", "/v1/streams", "/v1/log", "/v1/streams/{stream}/records":
        content = FOR_CLIENTS["paths"][path]["get"]["responses"]["200"]["content"]
        schema = content["application/json"]["schema"] | {"components": FOR_CLIENTS["components"]}
        body = await node.call("GET", path.format(stream="orders"), status=200)
        Draft202012Validator(schema).validate(body | {"field_of_a_later_release": 1})


def test_operation_ids_are_unique() -> None:
    names = [each["operationId"] for path in DOCUMENT["paths"].values() for each in path.values()]
    assert len(set(names)) == len(names) >= 35


async def test_every_node_serves_the_openapi_document(node) -> None:
    assert await node.call("GET", "/v1/openapi.json", status=200) == DOCUMENT
    assert await node.call("GET", "/v1/openapi-clients.json", status=200) == FOR_CLIENTS


async def test_responses_match_the_openapi_document(node) -> None:
    await node.create("orders")
    await node.append("orders", "a", None)
    for page in (await node.read("orders"), await node.read("orders", offset=2)):
        schema = {"$ref": "#/components/schemas/RecordPage"}
        validate(page, schema | {"components": DOCUMENT["components"]}, Draft202012Validator)


def test_headers_that_requests_may_have_are_documented() -> None:
    read = re.compile(r'request\.headers(?:\.get(?:all)?\(|\[)"([\w-]+)"|"([\w-]+)" in request\.he')
    modules = (ROOT / "node" / "http").rglob("*.py")
    found = {name for m in modules for pair in read.findall(m.read_text()) for name in pair if name}
    assert "Idempotency-Key" in found
    assert {name for name in found if not OF_HTTP.fullmatch(name)} <= REQUEST_HEADERS.keys()
