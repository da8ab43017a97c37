"""Requests as the usual libraries of Go, Java, JavaScript, PHP and Ruby write them."""

from __future__ import annotations

import asyncio
import base64
import json
from collections.abc import Iterator

import msgspec
import pytest
from msgspec import inspect

from cute_logger.node.http.bodies import JSON, MSGPACK, BodyTypes, decode_body
from cute_logger.node.http.handlers.groups import CommitBody, LeaseBody
from cute_logger.node.http.handlers.jobs import WorkBody
from cute_logger.node.http.handlers.records import APPEND
from cute_logger.node.http.handlers.search import QueryBody
from cute_logger.node.http.routes import ROUTES
from cute_logger.node.requests.problems import Problem
from cute_logger.storage.batches.record import Record

STREAM = "/v1/streams/orders"
RECORDS = f"{STREAM}/records"
POSITION = "/v1/groups/billing/streams/orders"
ONE = {"records": [{"value": "a"}]}
NOON = 1_769_860_800_000


@pytest.fixture
async def orders(node):
    await node.create("orders")
    return node


def record_of(fields: dict[str, object]) -> Record:
    return decode_body(json.dumps({"records": [fields]}).encode(), JSON, APPEND).to_records(0, 1)[0]


def fields_that_refuse_null(kind: inspect.Type) -> Iterator[str]:
    for member in getattr(kind, "types", ()):
        yield from fields_that_refuse_null(member)
    if isinstance(kind, inspect.ListType):
        yield from fields_that_refuse_null(kind.item_type)
    for field in getattr(kind, "fields", ()):
        members = [getattr(member, "type", member) for member in getattr(field.type, "types", ())]
        if field.required or inspect.NoneType() in members:
            yield from fields_that_refuse_null(field.type)
        else:
            yield f"{kind.cls.__name__}.{field.encode_name}"


def test_only_conditions_tokens_and_restores_have_optional_fields_that_refuse_null() -> None:
    bodies = [inspect.type_info(route.body.json) for route in ROUTES if route.body]
    assert {name for body in bodies for name in fields_that_refuse_null(body)} == {
        "BeginBody.requires_tokens",
        "JsonAppend.if",
        "JsonPart.if",
        "ResendBody.if_open",
        "TokenBody.groups",
        "TokenBody.streams",
        # A null that was ignored here would silently omit a part of the restored stream.
        "PartitionOutline.indexes",
        "PartitionOutline.tombstones_from",
        "Piece.batches",
        "Piece.keys",
        "Piece.marks",
        "Piece.next_batch_bytes",
        "Piece.positions",
        "Piece.queues",
    }


@pytest.mark.parametrize(
    ("kind", "given"),
    [(WorkBody, {}), (QueryBody, {}), (CommitBody, {"offset": 1}), (LeaseBody, {"member": "a"})],
)
def test_null_decodes_as_the_default(kind, given) -> None:
    body = dict.fromkeys(kind.__struct_encode_fields__) | given
    for media_type, codec in (JSON, msgspec.json), (MSGPACK, msgspec.msgpack):
        assert decode_body(codec.encode(body), media_type, BodyTypes(kind)) == kind(**given)


def test_null_does_not_hide_a_duplicate_key() -> None:
    with pytest.raises(Problem, match="duplicate key"):
        decode_body(b'{"take": 1, "take": null}', JSON, BodyTypes(WorkBody))


@pytest.mark.parametrize(
    ("idiom", "plain"),
    [
        (dict.fromkeys(["key_b64", "value_b64", "headers", "header_list", "timestamp"]), {}),
        ({"key": None, "key_b64": "aw==", "value": None, "value_b64": "YQ=="}, {"key": "k"}),
        ({"key": "k", "key_b64": None}, {"key": "k"}),
        ({"headers": []}, {}),
        ({"headers": {"a": "b"}, "header_list": []}, {"headers": {"a": "b"}}),
        ({"key_b64": base64.encodebytes(b"k" * 99).decode()}, {"key": "k" * 99}),
        ({"timestamp": "2026-01-31 13:00:00 +0100"}, {"timestamp": NOON}),
        ({"timestamp": "2026-01-31 12:00:00 UTC"}, {"timestamp": NOON}),
        ({"timestamp": "2026-01-31T12:00Z"}, {"timestamp": NOON}),
        ({"timestamp": "2026-01-31T13:00+01:00[Europe/Paris]"}, {"timestamp": NOON}),
    ],
)
def test_idiom_gives_the_same_record(idiom, plain) -> None:
    assert record_of({"value": "a"} | idiom) == record_of({"value": "a"} | plain)


@pytest.mark.parametrize("text", ["now", "2026-01-31T12:00:00", "2026-01-31T12:00", str(NOON)])
def test_timestamp_in_quotes_needs_a_date_and_a_zone(text: str) -> None:
    with pytest.raises(Problem, match=f"a time with a zone.*got '{text}'"):
        record_of({"value": "a", "timestamp": text})


@pytest.mark.parametrize(
    "fields",
    [
        {"headers": None},
        {"value_b64": None},
        {"value": None, "value_b64": None},
        {"value": None, "value_b64": ""},
    ],
)
def test_unset_value_is_not_a_tombstone(fields) -> None:
    with pytest.raises(Problem, match="value"):
        record_of({"key": "k"} | fields)


async def test_nulls_are_absent_in_a_consumers_requests(node) -> None:
    for config, status in (None, 201), ([], 200):
        await node.call("PUT", STREAM, status=status, json={"config": config, "partitions": None})
    await node.call("POST", RECORDS, status=200, json=ONE | {"producer": None})
    grant = await node.call("POST", f"{POSITION}/lease", status=200, json={"member": "a"})
    commit = {"offset": 1, "lease": grant["lease"], "metadata": None}
    await node.call("PUT", f"{POSITION}/offset", status=200, json=commit | {"open": None})
    commits = [commit | {"group": "billing", "stream": "orders"}]
    await node.call("POST", "/v1/tx", status=200, json={"appends": None, "commits": commits})
    await node.call("PUT", f"{POSITION}/offset", status=200, json=commit | {"open": []})
    await node.refused("PUT", f"{POSITION}/offset", "lease_lost", json=commit)


async def test_null_is_refused_where_ignoring_it_could_do_harm(orders) -> None:
    conditions = [
        None,
        *({"offset": 0, name: None} for name in ("offset", "unchanged", "no_match", "stream_id")),
        {"unchanged": {"since": -1, "key": None, "key_b64": "aw=="}},
        {"no_match": {"after": -1, "index": "i", "eq": None}},
        {"no_match": {"after": -1, "any": [[{"index": "i", "eq": "a", "type": None}]]}},
    ]
    token = {"name": "t", "role": "read"}
    jobs = {"lease": None, "offsets": [0]}
    for method, path, body, field in [
        *(("POST", RECORDS, ONE | {"if": condition}, "if") for condition in conditions),
        ("POST", f"{STREAM}/resend", {"offset": 0, "if_open": None}, "if_open"),
        ("PUT", STREAM, {"config": {"retention.ms": None}}, "config"),
        ("PATCH", STREAM, {"config": {"retention.ms": None}}, "config"),
        ("PATCH", STREAM, {"config": None}, "config"),
        ("POST", "/v1/tokens", token | {"streams": None}, "streams"),
        ("POST", "/v1/tokens", token | {"groups": None}, "groups"),
        ("DELETE", f"{POSITION}/lease", {"lease": None, "member": None}, "lease"),
        ("POST", f"{POSITION}/jobs", {"done": [jobs]}, "done[0].lease"),
        ("POST", "/v1/tx", {"jobs": [jobs | {"group": "g", "stream": "orders"}]}, "jobs[0].lease"),
        ("POST", f"{STREAM}/trim", {"before": None}, "before"),
    ]:
        problem = await orders.refused(method, path, "invalid_request", json=body)
        assert problem["field"].startswith(field), body


async def test_parameters_may_be_booleans_and_lists_with_brackets(node) -> None:
    await node.refused("POST", f"{RECORDS}?create=false", "unknown_stream", json=ONE)
    await node.call("POST", f"{RECORDS}?create=true", status=200, json=ONE)
    await node.append("orders", "b", "true")
    for query in "excludes[]=a&excludes%5B%5D=b", "contains=true":
        page = await node.call("GET", f"{RECORDS}?{query}", status=200)
        assert [record["value"] for record in page["records"]] == ["true"]
    await node.refused("GET", f"{RECORDS}?offset=true", "invalid_request")


async def test_streamed_records_contain_no_line_separators(orders) -> None:
    value = "é\u2028\\\u2029\x85…"
    await orders.append("orders", value)
    count = 1
    for path in RECORDS, "/v1/log?streams=orders":
        for accept in "text/event-stream", "application/x-ndjson":
            headers = {"Accept": accept, "Last-Event-ID": ""}
            async with orders.http.get(orders.url(path), headers=headers) as response:
                assert response.status == 200
                await orders.append("orders", value)  # for the shared feed
                count += 1
                for _ in range(count):
                    while b'"value"' not in (line := await anext(aiter(response.content))):
                        pass
                    (text,) = line.decode().splitlines()
                    assert json.loads(text.removeprefix("data: "))["value"] == value


async def test_conflict_names_the_order_of_headers(orders) -> None:
    first, retry = (
        {"records": [{"value": "a", "headers": dict.fromkeys(names, "")}]} for names in ("xy", "yx")
    )
    key = {"Idempotency-Key": "k"}
    await orders.call("POST", RECORDS, status=200, json=first, headers=key)
    problem = await orders.refused("POST", RECORDS, "idempotency_conflict", json=retry, headers=key)
    assert "headers in another order" in problem["detail"]


@pytest.mark.parametrize("factor", [1000, 10**6], ids=["microseconds", "nanoseconds"])
async def test_timestamp_in_a_finer_unit_is_refused(orders, factor: int) -> None:
    body = {"records": [{"value": "a", "timestamp": NOON * factor}]}
    problem = await orders.refused("POST", RECORDS, "invalid_request", json=body)
    assert problem["field"] == "records[0].timestamp"


async def test_empty_body_gets_100_continue(node) -> None:
    reader, writer = await asyncio.open_connection(*node.config.http)
    head = "Host: n1\r\nContent-Length: 0\r\nExpect: 100-continue\r\nConnection: close"
    writer.write(f"PUT {STREAM} HTTP/1.1\r\n{head}\r\n\r\n".encode())
    response = await reader.read()
    writer.close()
    assert response.startswith(b"HTTP/1.1 100 Continue\r\n\r\nHTTP/1.1 201")


async def test_allowed_page_may_send_query_and_tracing_headers(start_node) -> None:
    node = await start_node(http_hosts=frozenset({"shop.example"}))
    headers = {"Origin": "https://shop.example", "Access-Control-Request-Method": "QUERY"}
    async with node.http.options(node.url(RECORDS), headers=headers) as response:
        assert "QUERY" in response.headers["Access-Control-Allow-Methods"]
        allowed = response.headers["Access-Control-Allow-Headers"].split(", ")
    assert {"traceparent", "Cache-Control"} <= set(allowed)
