"""`POST /v1/logs` with numbers that do not fit their field, and with `Cute-Parse`."""

from __future__ import annotations

import json
import mmap
from typing import Any

import pytest

from cute_logger.client import AsyncClient, Record
from cute_logger.node.http.ingest import otlp_lines, otlp_numbers
from cute_logger.node.http.ingest.batches import Packer
from support.otlp import JSON, PROTOBUF, any_value, export, line, pairs

pytestmark = pytest.mark.slow

NANOS = 1_769_860_800_000_000_000
NOON = "2026-01-31T12:00:00Z"
both = pytest.mark.parametrize("kind", [PROTOBUF, JSON])
ODD_VALUES = [
    ("intValue", "1e21", 1e21),
    ("intValue", "1e18", 1e18),
    ("intValue", '"-1e21"', -1e21),
    ("intValue", "1.5", 1.5),
    ("intValue", f'"{2**70}"', 2**70),
    ("intValue", "9" * 5000, "9" * 5000),
    ("intValue", '"NaN"', "NaN"),
    ("intValue", '"12n"', "12n"),
    ("intValue", '{"low":1,"high":2}', '{"low":1,"high":2}'),
    ("doubleValue", "1e999", "1e999"),
    ("doubleValue", "NaN", "NaN"),
    ("doubleValue", "-Infinity", "-Infinity"),
    ("boolValue", "2", 2),
    ("stringValue", "1.50", "1.50"),
]
"""A field of `AnyValue`, its JSON, and the value that is stored."""


async def post(node: Any, kind: str, body: bytes, status: int = 200, **headers: str) -> bytes:
    named = {name.replace("_", "-"): value for name, value in headers.items()}
    url, named["Content-Type"] = node.url("/v1/logs"), kind
    async with node.http.post(url, data=body, headers=named) as response:
        data = await response.read()
    assert response.status == status, data
    return data


async def stored(node: Any) -> list[Record]:
    async with AsyncClient(node.config.http_url) as log:
        return await log.read("logs", consistency="linearizable")


async def test_an_odd_number_in_any_value_is_stored_with_its_request(node) -> None:
    for name, text, _ in ODD_VALUES:
        nested = line("b", attributes=pairs({"in": [{"n": "ODD"}]}))
        body = export(JSON, [line("NaN"), nested, line("ODD")], of_resource="ODD")
        body = body.replace(b'"stringValue": "ODD"', f'"{name}": {text}'.encode())
        assert await post(node, JSON, body) == b"{}"
    lines = [each.json() for each in await stored(node)]
    for (*_, value), at in zip(ODD_VALUES, range(0, len(lines), 3), strict=True):
        first, nested, last = lines[at : at + 3]
        assert (first["message"], first["of_resource"]) == ("NaN", value)
        assert (nested["in"], last["message"]) == ([{"n": value}], value)


async def test_an_odd_number_in_a_records_own_field_becomes_an_attribute(node) -> None:
    odd = [
        {"timeUnixNano": "-1"},
        {"timeUnixNano": "NaN"},
        {"timeUnixNano": {"low": 1, "high": 2}},
        {"observedTimeUnixNano": -1, "timeUnixNano": NANOS},
        {"severityNumber": 9.5},
        {"traceId": -7},
        {"severityText": 3, "attributes": [{"key": 5, "value": any_value(1)}]},
    ]
    body = export(JSON, [line("a", **{"observedTimeUnixNano": NANOS} | each) for each in odd])
    partial = json.loads(await post(node, JSON, body))["partialSuccess"]
    assert (partial["rejectedLogRecords"], "3 redated" in partial["errorMessage"]) == ("0", True)
    usual = {"time": NOON, "logger": "cart", "service": "shop", "message": "a"}
    assert [each.json() for each in await stored(node)] == [
        usual | {"timeUnixNano": "-1"},
        usual | {"timeUnixNano": "NaN"},
        usual | {"timeUnixNano": '{"low":1,"high":2}'},
        usual | {"observedTimeUnixNano": -1},
        usual | {"severityNumber": 9.5},
        usual | {"traceId": -7},
        usual | {"level": "3", "5": 1},
    ]


@pytest.mark.parametrize("name", ["intValue", "timeUnixNano"])
def test_a_repair_does_not_grow_with_the_depth_of_a_value(name) -> None:
    nested = f'{{"{name}":'.encode() * 16 + b"-1e21" + b"}" * 16
    assert len(otlp_numbers.repair_numbers(nested)) < 3 * len(nested)


async def test_nested_objects_in_place_of_a_number_are_refused(node) -> None:
    body = export(JSON, [{"body": {"intValue": {"intValue": {"intValue": "x"}}}}])
    assert b"is not valid OTLP in a log record" in await post(node, JSON, body, 400)


@both
async def test_the_extremes_of_each_number_are_stored(node, kind) -> None:
    times = [1, 999_999, 2**63 - 1, 2**63, 2**64 - 1]
    records = [line("a", timeUnixNano=str(each)) for each in times]
    records += [line("a", severityNumber=each) for each in (-(2**31), 25, 2**31 - 1)]
    records += [{"body": any_value(each)} for each in (-(2**63), 1.7e308, 5e-324)]
    await post(node, kind, export(kind, records))
    lines = [each.json() for each in await stored(node)][len(times) :]
    assert [each["severityNumber"] for each in lines[:3]] == [-(2**31), 25, 2**31 - 1]
    assert [each["message"] for each in lines[3:]] == [-(2**63), 1.7e308, 5e-324]


@pytest.mark.parametrize("is_in_file", [False, True])
def test_a_large_body_is_repaired_in_parts(tmp_path, monkeypatch, is_in_file) -> None:
    monkeypatch.setattr(otlp_numbers, "_CONTAINERS_MAX", 8)
    body = export(JSON, [line("a"), {"body": {"intValue": 1e21}}], rate=float("inf"))
    (tmp_path / "body").write_bytes(body)
    with (tmp_path / "body").open("r+b") as file, mmap.mmap(file.fileno(), 0) as mapped:
        packer = Packer(1 << 20, 1 << 20, 1 << 20)
        otlp_lines.convert(mapped if is_in_file else body, packer, is_json=True)
    packer.flush()
    assert packer.counts["stored"] == 2


@both
async def test_cute_parse_gives_text_its_level_time_and_fields(cluster, kind) -> None:
    texts = [
        "2026-01-31 12:30:00,000 ERROR shop.cart: no pears",
        '{"time": "2026-01-31T11:30:00Z", "level": "warn", "msg": "few", "app": "till", "n": 1}',
        "2026-01-31T11:30:00Z stderr F level=debug msg=inside",
        'Traceback (most recent call last):\n  File "a.py", line 7, in <module>\nKeyError: 7',
        "other text",
        " ",
    ]
    attributes = pairs({"n": 2})
    records = [line(each, observedTimeUnixNano=NANOS, attributes=attributes) for each in texts]
    body = export(kind, records)
    response = await post(cluster[1], kind, body, Cute_Parse="auto", Cute_Time_Zone="Europe/Berlin")
    assert response in (b"", b"{}")
    usual = {"time": NOON, "logger": "cart", "service": "shop", "n": 2}
    own = usual | {"time": "2026-01-31T11:30:00Z"}
    from_json = {"level": "WARNING", "severity": "warn", "message": "few", "body.service": "till"}
    records = await stored(cluster[0])
    assert [each.json() for each in records] == [
        own | {"level": "ERROR", "message": texts[0]},
        own | from_json | {"n": 1, "attribute.n": 2},
        own | {"level": "DEBUG", "message": "inside", "stream": "stderr"},
        usual | {"level": "ERROR", "message": texts[3]},
        usual | {"message": "other text"},
        usual | {"message": " "},
    ]
    assert records[0].headers == {"level": "ERROR", "logger": "cart"}
    assert [each.timestamp - NANOS // 10**6 for each in records] == [-1_800_000] * 3 + [0] * 3


@both
async def test_cute_parse_replaces_nothing_that_the_sender_has_given(node, kind) -> None:
    text = "2026-01-30T00:00:00Z ERROR no pears"
    records = [line(text, severityNumber=9), line(text, timeUnixNano=NANOS), {"body": any_value(7)}]
    await post(node, kind, export(kind, records), Cute_Parse="auto")
    await post(node, kind, export(kind, [line(text)]))
    lines = [each.json() for each in await stored(node)]
    assert [(each.get("level"), each.get("time"), each["message"]) for each in lines] == [
        ("INFO", None, text),
        ("ERROR", NOON, text),
        (None, None, 7),
        (None, None, text),
    ]
    assert lines[1]["body.time"] == "2026-01-30T00:00:00Z"


async def test_a_retry_with_cute_parse_is_a_duplicate(node) -> None:
    body = export(JSON, [line("undated"), line('{"time": 12, "msg": "too early"}')])
    for _ in range(2):
        response = await post(node, JSON, body, Cute_Parse="auto", Idempotency_Key="k")
        assert b"1 redated" in response
    _, early = await stored(node)
    assert (early.json()["redated"], early.json()["attribute.time"]) == (True, 12)


async def test_invalid_headers_are_named(node) -> None:
    body = export(JSON, [line("a")])
    for reason, headers in [
        (b"Cute-Parse: expected auto", {"Cute_Parse": "yes"}),
        (b"Cute-Time-Zone: requires", {"Cute_Time_Zone": "UTC"}),
        (b"Cute-Time-Zone: expected a zone", {"Cute_Parse": "auto", "Cute_Time_Zone": "Mars"}),
    ]:
        assert reason in await post(node, JSON, body, 400, **headers)
