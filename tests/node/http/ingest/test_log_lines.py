"""`POST /v1/logs/lines`, and what it shares with OTLP."""

from __future__ import annotations

import gzip
import io
import itertools
import json
import logging
import random
import time
import tracemalloc
from collections import Counter
from dataclasses import replace
from datetime import datetime
from typing import Any

import pytest

from cute_logger.client import AsyncClient, Record, StreamExists
from cute_logger.commands.health.diagnosis import diagnose, notes
from cute_logger.commands.health.survey import Survey
from cute_logger.node.http.ingest import batches, json_scanner, lines, otlp_lines, spool
from cute_logger.node.http.ingest.otlp_messages import protobuf_field
from cute_logger.node.log_lines.fields import LineConverter
from cute_logger.node.log_lines.times import Clock
from cute_logger.node.logs import RateLimit
from cute_logger.node.requests import context
from cute_logger.node.requests.admission import log_tally
from cute_logger.node.requests.admission.access import Caller
from cute_logger.node.requests.problems import Problem
from support.extent import extent
from support.otlp import COMPRESSORS, JSON, PROTOBUF, export, line
from support.seeds import seeds

pytestmark = pytest.mark.slow

PATH, OTLP = "/v1/logs/lines", "/v1/logs"
TEXT, LINES, FORM = "text/plain", "application/x-ndjson", "application/x-www-form-urlencoded"
KIB, MIB = 1 << 10, 1 << 20
MS, TIME = 1_769_860_800_123, "2026-01-31T12:00:00.123000Z"
ROOT = "the-root-token"


async def post(
    node: Any, body: Any, kind: str = LINES, path: str = PATH, status: int = 200, **headers: str
) -> Any:
    named = {name.replace("_", "-"): value for name, value in headers.items()}
    named["Content-Type"] = kind
    file = io.BytesIO(body) if isinstance(body, bytes) else body
    async with node.http.post(node.url(path), data=file, headers=named) as response:
        data = await response.read()
    assert response.status == status, data
    return data if kind == PROTOBUF else json.loads(data)


def counts(response: dict[str, Any]) -> dict[str, int]:
    return {name: count for name, count in response.items() if count and name != "stream"}


def json_lines(*objects: Any) -> bytes:
    return "\n".join(map(json.dumps, objects)).encode()


async def stored(node: Any, stream: str = "logs") -> list[Record]:
    async with AsyncClient(node.config.http_url, token=ROOT) as log:
        return [each async for each in log.read_iter(stream)]


async def objects(node: Any, stream: str = "logs") -> list[dict[str, Any]]:
    """Return the records' values, which must be strict JSON on one line."""
    values = [each.value.decode() for each in await stored(node, stream)]
    assert not any("\n" in value for value in values)
    found = [json.loads(value, parse_constant=pytest.fail) for value in values]
    json.dumps(found, ensure_ascii=False).encode()  # fails on a lone surrogate
    return found


async def messages(node: Any, stream: str = "logs") -> list[Any]:
    return [each.get("message") for each in await objects(node, stream)]


SENDERS = {
    "syslog-ng": (
        {
            "time": "2026-01-31T13:00:00.123+01:00",
            "service": "shop",
            "level": "err",
            "message": "m",
        },
        {"severity": "err"},
    ),
    "syslog-ng's own names": (
        {"DATE": "Jan 31", "ISODATE": TIME, "PROGRAM": "shop", "PRIORITY": "err", "MESSAGE": "m"},
        {"severity": "err", "DATE": "Jan 31"},
    ),
    "rsyslog": (
        {"timereported": TIME, "programname": "shop", "syslogseverity": "3", "msg": "m"},
        {"severity": "3"},
    ),
    "Fluent Bit": ({"date": MS / 1000, "log": "m", "ident": "shop", "level": "error"}, {}),
    "Vector": (
        {"timestamp": TIME, "message": "m", "appname": "shop", "severity": "err", "host": "h"},
        {"severity": "err", "host": "h"},
    ),
    "journald": (
        {
            "__REALTIME_TIMESTAMP": f"{MS}000",
            "PRIORITY": "3",
            "_SYSTEMD_UNIT": "shop.service",
            "SYSLOG_IDENTIFIER": "shop",
            "MESSAGE": [109],
        },
        {"severity": "3", "_SYSTEMD_UNIT": "shop.service"},
    ),
    "Docker": (
        {"log": "m\n", "stream": "stderr", "time": TIME, "container_name": "shop", "lvl": "ERROR"},
        {"stream": "stderr"},
    ),
    "pino and bunyan": (
        {"level": 50, "time": MS, "pid": 7, "name": "shop", "msg": "m"},
        {"severity": 50, "pid": 7},
    ),
    "zap": (
        {"level": "error", "ts": MS / 1000, "logger": "c", "msg": "m", "name": "al", "app": "shop"},
        {"logger": "c", "name": "al"},
    ),
    "structlog": (
        {"event": "m", "level": "error", "timestamp": TIME, "service": "shop", "time": 0.25},
        {"attribute.time": 0.25},
    ),
    "Python's logging": (
        {"levelname": "ERROR", "level": 40, "name": "c", "message": "m", "ts": MS, "app": "shop"},
        {"logger": "c", "attribute.level": 40},
    ),
    "Logback": (
        {"@timestamp": TIME, "message": "m", "logger_name": "c", "level": "ERROR", "app": "shop"},
        {"logger": "c"},
    ),
    "ECS": (
        {"@timestamp": TIME, "log.level": "error", "message": "m", "service.name": "shop"},
        {},
    ),
    "ECS, nested": (
        {
            "@timestamp": TIME,
            "log": {"level": "error", "logger": "c", "origin": {"line": 1}},
            "message": "m",
            "service": {"name": "shop", "version": "1"},
            "event": {"kind": "e"},
        },
        {"logger": "c", "log.origin": {"line": 1}, "service.version": "1", "event": {"kind": "e"}},
    ),
}


@pytest.mark.quick
async def test_the_usual_senders_need_no_options(node) -> None:
    body = json_lines(*(sent for sent, _ in SENDERS.values()))
    assert counts(await post(node, body)) == {"stored": len(SENDERS)}
    common = {"time": TIME, "level": "ERROR", "service": "shop", "message": "m"}
    for (name, (_, own)), record in zip(SENDERS.items(), await stored(node), strict=True):
        assert record.json() == common | own, name
        headers = {"level": "ERROR"} | ({"logger": "c"} if "logger" in own else {})
        assert (record.timestamp, record.headers) == (MS, headers), name


@pytest.mark.quick
async def test_both_routes_write_the_same_record(node) -> None:
    fields = {"time": MS, "level": "err", "logger": "cart", "service": "shop", "message": "m"}
    await post(node, json_lines(fields))
    record = line("m", timeUnixNano=MS * 10**6, severityNumber=17, severityText="err")
    await post(node, export(JSON, [record]), JSON, OTLP)
    first, second = await stored(node)
    assert (first.value, first.headers, first.timestamp) == (second.value, second.headers, MS)


async def test_otlp_keeps_a_severity_text_without_a_number_as_the_level(node) -> None:
    levels = {"notice": "NOTICE", "Severe": "SEVERE", "40": "40", "warn": "WARNING"}
    await post(node, export(JSON, [{"severityText": text} for text in levels]), JSON, OTLP)
    assert [each["level"] for each in await objects(node)] == [*levels.values()]


async def test_levels_are_normalized_and_other_values_kept_exactly(node) -> None:
    levels = {"Warn": "WARNING", " notice ": "INFO", 0: "CRITICAL", "7": "DEBUG", 10: "TRACE"}
    levels |= {"Information": "INFO", "SEVERE": "ERROR", "audit": "AUDIT", 35: 35}
    await post(node, json_lines(*({"level": each} for each in levels), {"priority": 1}))
    assert [each.get("level") for each in await objects(node)] == [*levels.values(), None]
    numbers = b'"a":12345678901234567890123.10,"b":[1e400,123456789012345678901234567890]'
    await post(node, b'{%b}\n{%b,"c":NaN,"d":"\t"}' % (numbers, numbers))
    *_, strict, lenient = await stored(node)
    assert strict.value.endswith(numbers + b"}")
    assert lenient.value.endswith(numbers + b',"c":"NaN","d":"\\t"}')


async def test_times_are_read_in_their_usual_spellings(node) -> None:
    times = [
        *(1769860800, "1769860800", 1769860800_000, 1769860800_000_000, 1769860800 * 10**9),
        *("2026-01-31t12:00:00z", " 2026-01-31 12:00 UTC", "2026/01/31 17:30:00 +0530"),
        *("20260131T120000Z", "2026-01-31 13:00:00+01", "2026-01-31T13:00+01:00[Europe/Berlin]"),
        *("Sat, 31 Jan 2026 12:00:00 GMT", "31/Jan/2026:07:00:00 -0500"),
        "Sat Jan 31 2026 13:00:00 GMT+0100 (Central European Standard Time)",
    ]
    await post(node, json_lines(*({"time": each} for each in times)))
    assert await objects(node) == [{"time": "2026-01-31T12:00:00Z"}] * len(times)


async def test_an_impossible_or_ambiguous_time_becomes_the_arrival_time(node) -> None:
    times = [
        *("1970-01-01T00:00:12Z", "0001-01-01T00:00:00Z", "9999-12-31T23:59:59-12:00", 0, -1, 12.5),
        *(20260131, 202601311200, 20260131120000, 1e300, int(time.time()) + 2 * 86_400),
        *("2026-01-31 12:00:00", "01/02/2026 12:00 +0000", "2026-01-31 01:00:00 PM +0000"),
        *("2026-02-30T12:00:00Z", "2026-01-31 12:00:00 CST", "-10m", "now", "", None, {"a": 1}),
    ]
    began = time.time()
    response = await post(node, json_lines(*({"time": each} for each in times), {}) + b"\ntext")
    assert counts(response) == {"stored": len(times) + 2, "redated": len(times), "undated": 2}
    records = await stored(node)
    for record in records:
        arrival = datetime.fromisoformat(record.json()["time"]).timestamp()
        assert began <= arrival <= time.time()
        assert record.timestamp == pytest.approx(arrival * 1000, abs=1)
    assert [each.json()["attribute.time"] for each in records[:-2]] == times
    assert [each.json().get("redated") for each in records] == [True] * len(times) + [None] * 2


async def test_time_field_overrides_the_usual_names(node) -> None:
    body = json_lines({"at": MS, "time": MS + 1}, {"time": MS})
    response = await post(node, body, path=f"{PATH}?stream=app&time_field=at", Cute_Stream="other")
    assert (response["stream"], counts(response)) == ("app", {"stored": 2, "redated": 1})
    assert (await objects(node, "app"))[0] == {"time": TIME, "attribute.time": MS + 1}


TWO = ["café €", "b"]
OBJECTS = [json.dumps({"msg": each}, ensure_ascii=False) for each in TWO]
INDENTED = [json.dumps({"msg": each, "a": [1, {}]}, indent=2) for each in TWO]
FORMS = [
    *("\n".join(TWO).encode(name) for name in ("utf-8-sig", "utf-16", "utf-32")),
    *("\r\n".join(OBJECTS).encode(name) for name in ("utf-16-le", "utf-16-be")),
    *(
        end.join([*texts, ""]).encode()
        for end in ("\r", "\r\r\n", "\n \n")
        for texts in (TWO, OBJECTS)
    ),
    *(end.join(texts).encode() for end in ("", " ", "\n") for texts in (OBJECTS, INDENTED)),
    *(f"[{end.join(OBJECTS)}{last}".encode() for end in (",", ",\n") for last in ("]", ",]", "")),
    f"\r\n[\r\n{','.join(INDENTED)}]\r\n".encode("utf-16"),
    json.dumps(TWO).encode(),
    "\n\ufeff".join(["\0\0\0\0" + OBJECTS[0], OBJECTS[1]]).encode(),
    "".join(f"\x1e{each}\n" for each in OBJECTS).encode() + b"\x1a",
    *(COMPRESSORS[name]("\n".join(TWO).encode("utf-16")) for name in ("gzip", "zstd")),
]


async def test_lines_are_found_however_they_were_saved(node) -> None:
    for number, body in enumerate(FORMS):
        kinds = [JSON] if body.startswith(b"[{") and not body.endswith(b"]") else [JSON, TEXT, FORM]
        for kind in kinds:
            await post(node, body, kind, Cute_Stream=f"s{number}")
        assert await messages(node, f"s{number}") == TWO * len(kinds), body
    await post(node, "привет".encode("cp1251"), f"{TEXT}; charset=Windows-1251")
    texts = ["[INFO] started", "[1]", '["a"] and', "{", '{"a": ', "  at Shop.run", "null", "a\rb"]
    for kind in (JSON, LINES):
        for text in texts:
            await post(node, f"{text}\n{OBJECTS[1]}\n".encode(), kind)
    assert await messages(node) == ["привет", *[each for text in texts for each in (text, "b")] * 2]


async def test_a_line_after_a_long_hole_is_stored(node) -> None:
    for hole in (b"\0" * 5 * MIB, b"\0" * (4 * MIB - 5), b" " * 5 * MIB):
        await post(node, b'first\n%b{"msg": "a"}\n' % hole)
    assert await messages(node) == ["first", "a"] * 3
    assert counts(await post(node, b"\xb0" * 5 * MIB))["cut"] == 1


BROKEN = [
    *(b'{"msg": "a 5" disk"}', b'{"msg": "C:\\"}', b'{"msg": "a"} b"}', b'{"msg": oops}'),
    *(b'{"msg": "[a" b"}', b'{"msg": "a", "v": [1}', b'{"v": [{"a": 1}, {"b": oops}]}'),
    b'{"v": %b}' % (b"[" * 10_001 + b"]" * 10_001),
    b'{"msg": "%b"}' % (b"x" * 5000),
]


@pytest.mark.parametrize("form", [b"[%b]", b"%b"])
async def test_a_broken_object_does_not_take_the_next_ones_with_it(node, form, monkeypatch) -> None:
    await node.create("logs", **{"max.message.bytes": 1000})
    monkeypatch.setattr(lines, "_PARSED_BYTES_MAX", 1000)
    monkeypatch.setattr(json_scanner, "_WINDOW_BYTES", 50)
    good, separators = [], [b"", b" "] if form == b"%b" else [b",", b",\n  "]
    variants = [*zip(separators, [JSON, FORM], strict=True)]
    for broken, (separator, kind) in itertools.product(BROKEN, variants):
        for pattern in ("gbgg", "bgbbg"):
            items = []
            for letter in pattern:
                good += [f"good {len(good)}"] * (letter == "g")
                text = b'{"v": [{"a": ",{"}, {"b": 1}], "msg": "%b"}'
                items.append(text % good[-1].encode() if letter == "g" else broken)
            response = await post(node, form % separator.join(items), kind)
            assert response["stored"] == len(items), items
    assert [text for text in await messages(node) if text and text[:4] == "good"] == good


async def test_a_first_line_in_utf_16_does_not_garble_the_others(node) -> None:
    for name in ("utf-16", "utf-16-le", "utf-16-be"):
        await post(node, "hello".encode(name) + b'\n{"msg": "one"}\r\nand two', TEXT)
    found = await messages(node)
    assert (found[1::3], found[2::3]) == (["one"] * 3, ["and two"] * 3)
    texts = ["値が上がっている", "上海 ok"]  # in UTF-16, 上 has the byte of a line end
    for count in (1, 2):
        await post(node, "\n".join(texts[:count]).encode("utf-16"), TEXT, Cute_Stream="wide")
    assert await messages(node, "wide") == [texts[0], *texts]


async def test_the_bytes_of_a_journald_message_are_read_like_a_line(node) -> None:
    sent = ["café".encode(), "café".encode("cp1252"), b"\x1b[31m" + b"a" * 30_000]
    response = await post(node, json_lines(*({"MESSAGE": [*each]} for each in sent)))
    assert await messages(node) == ["café", r"caf\xe9", sent[2].decode()]
    assert [each.get("recoded") for each in await objects(node)] == [None, True, None]
    assert response["recoded"] == 1


async def test_a_name_that_occurs_twice_keeps_both_values(node) -> None:
    usual = b'{"ts":%d,"level":"error","msg":"m","v":{"a":1.50}%%b}' % MS
    twice = b',"level":"gold","msg":"x","msg":"y","ts":%d' % MS
    await post(node, b"\n".join([usual % b"", usual % twice, usual % (b',"v":0' * 50)]))
    first, second, third = await objects(node)
    assert first == {"time": TIME, "level": "ERROR", "message": "m", "v": {"a": 1.5}}
    others = {"attribute.level": "gold", "attribute.msg": "x", "attribute.msg.2": "y"}
    assert second == first | others | {"attribute.ts": MS}
    assert (third.items() > first.items(), len(third)) == (True, len(first) + 50)


async def test_invalid_unicode_is_repaired_and_marked(node) -> None:
    body = b'caf\xe9\n\xc3\xa9 \xff\ncut \xf0\x9f\x98\n{"msg": "\\ud83d", "\\ude00": ["\\ude00"]}'
    assert counts(await post(node, body))["recoded"] == 3
    assert await messages(node) == [r"caf\xe9", r"é \xff", r"cut \xf0\x9f\x98", "\ufffd"]
    assert [each.get("recoded") for each in await objects(node)] == [True, True, True, None]


@pytest.mark.parametrize("path", [PATH, f"{PATH}?parse=auto"])
@pytest.mark.parametrize("kind", [JSON, f"{TEXT}; charset=windows-1252"])
async def test_json_with_an_invalid_byte_keeps_its_fields(node, path, kind) -> None:
    body = b'[{"level": "error", "msg": "C:\\\\x \x81"}, "\x81"]'
    assert counts(await post(node, body, kind, path=path))["recoded"] == 2
    assert await messages(node) == [r"C:\x \x81", r"\x81"]
    assert (await objects(node))[0]["level"] == "ERROR"


async def test_empty_bodies_succeed_and_create_nothing(node) -> None:
    for body in (b"", b"\n\r\n ", b"[]", b" [ ]\n", gzip.compress(b""), b"\xef\xbb\xbf"):
        assert counts(await post(node, body)) == {}
    assert await node.call("GET", "/v1/streams", status=200) == {"streams": []}
    assert "xzcat" in (await post(node, b"\xfd7zXZ\0", status=400))["detail"]


async def test_a_long_line_is_cut_and_keeps_its_other_fields(node) -> None:
    await node.create("logs", **{"max.message.bytes": 1000})
    common = {"time": TIME, "level": "ERROR", "user": "alice"}
    long = [{"message": text * 2000} for text in ("x", "😀", '"', "\0")]
    long += [{"message": "m" * 900, "stack": ["at Shop.run"] * 200, "cut": 0}]
    many = {f"field-{number}": number for number in range(200)}
    body = json_lines(*(common | each for each in long), common | many)
    response = await post(node, body + b"\n" + b"y" * 9 * MIB + b"\nlast")
    assert counts(response) == {"stored": 8, "cut": 7, "undated": 2}
    *cut, of_many, text, last = await objects(node)
    for found, sent in zip(cut, long, strict=True):
        assert found.items() >= (common | {"cut": True}).items()
        assert sent["message"].startswith(found["message"])
    assert (cut[-1]["stack"][:14], cut[-1]["attribute.cut"]) == ('["at Shop.run"', 0)
    assert (of_many["level"], of_many["time"], of_many["message"][:8]) == (
        "ERROR",
        TIME,
        '{"time":',
    )
    assert (set(text["message"]), text["cut"], last["message"]) == ({"y"}, True, "last")
    assert all(950 < len(each.value) <= 1000 for each in (await stored(node))[:-1])
    await node.create("tiny", **{"max.message.bytes": 20})
    assert counts(await post(node, b"a", Cute_Stream="tiny")) == {"rejected": 1}


async def test_a_line_too_long_to_read_whole_keeps_its_first_fields(node, monkeypatch) -> None:
    await node.create("logs", **{"max.message.bytes": 1000})
    monkeypatch.setattr(lines, "_PARSED_BYTES_MAX", 1000)
    sent = [
        json.dumps({"level": "err", "msg": "a" * shift + text * 1000}, ensure_ascii=is_ascii)
        for text in '€😀\\"'
        for shift in range(12)
        for is_ascii in (True, False)
    ]
    response = await post(node, "\n".join(sent).encode())
    assert counts(response) == dict.fromkeys(("stored", "cut", "undated"), len(sent))
    for found, text in zip(await objects(node), sent, strict=True):
        assert (found["level"], found["cut"]) == ("ERROR", True)
        assert json.loads(text)["msg"].startswith(found["message"].rstrip("\ufffd"))


async def test_a_large_or_deep_line_that_fits_is_stored_whole(node) -> None:
    large = {"log": {"level": "error"}, "ts": MS, "msg": "\ud83d", "v": [[1.5]] * 30_000}
    await post(node, json.dumps(large, indent=1).encode())
    expected = {"time": TIME, "level": "ERROR", "message": "\ufffd", "v": large["v"]}
    assert await objects(node) == [expected]
    deep = [b'{"ts": %b}' % (b"[" * depth + b"]" * depth) for depth in range(900, 1100)]
    assert (await post(node, b"\n".join(deep)))["stored"] == len(deep)


@pytest.mark.quick
async def test_a_retry_with_an_idempotency_key_is_a_duplicate(node) -> None:
    for _ in range(2):
        await post(node, b'text\n{"time": 0}', Idempotency_Key="k")
    assert await objects(node) == [{"message": "text"}, {"redated": True, "attribute.time": 0}]
    assert node.context.log_tally.lines[PATH, "stored"] == 2


@pytest.mark.parametrize("path", [PATH, OTLP])
async def test_a_retry_with_a_key_completes_a_request_of_several_batches(
    cluster, monkeypatch, path
) -> None:
    leader, follower, _ = cluster
    append, calls = batches.append_on_leader, itertools.count()

    async def fail_third(*arguments: Any) -> Any:
        if next(calls) == 2:
            raise Problem("outcome_unknown", "the leader has gone")
        return await append(*arguments)

    async def send(node: Any, texts: str, status: int) -> None:
        body = export(JSON, map(line, texts)) if path == OTLP else "\n".join(texts).encode()
        await post(node, body, JSON, path, status, Idempotency_Key="k")

    monkeypatch.setattr(batches, "RECORDS_MAX", 2)
    monkeypatch.setattr(batches, "append_on_leader", fail_third)
    for node, status in [(follower, 504), (leader, 200), (follower, 200)]:
        await send(node, "aaaabcd", status)
    await send(leader, "aaaaxyz", 409)
    assert [each["message"] for each in await objects(leader)] == [*"aaaabcd"]


@pytest.mark.parametrize("path", [PATH, OTLP])
async def test_a_slow_upload_gets_a_status_that_shippers_retry(node, monkeypatch, path) -> None:
    monkeypatch.setattr("cute_logger.node.http.bodies.BODY_TIMEOUT_S", 0.05)
    response = await post(node, b"{", JSON, path, 503, Content_Length="100")
    assert "did not arrive within" in str(response)


async def test_text_is_recognized_only_on_request(node) -> None:
    text, frame = "2026-01-31 13:00:00,123 WARN few pears", "\tat Cart.pay"
    body = f"{text}\n{frame}".encode()
    response = await post(node, body, path=f"{PATH}?parse=auto&time_zone=Europe/Berlin")
    assert counts(response) == {"stored": 2, "undated": 1}
    assert counts(await post(node, body)) == {"stored": 2, "undated": 2}
    recognized, *others = await objects(node)
    assert recognized == {"time": TIME, "level": "WARNING", "message": text}
    assert [[*each] for each in others] == [["time", "message"]] * 3
    for query in ("parse=yes", "time_zone=UTC", "parse=auto&time_zone=Europe"):
        await post(node, body, path=f"{PATH}?{query}", status=400)


async def test_created_streams_get_zstd_and_others_stay_as_they_are(cluster) -> None:
    leader, follower, _ = cluster
    await leader.create("old")
    bodies = [(b"GET /orders 200\n" * 1000, TEXT, PATH)]
    bodies += [(export(JSON, [line("GET /orders 200")] * 1000), JSON, OTLP)]
    for number, node in enumerate([leader, follower]):
        for body, kind, path in bodies:
            for stream in (f"new{number}{len(path)}", "old"):
                await post(node, body, kind, path, Cute_Stream=stream)
    await post(follower, b"a", path=f"{PATH}?redirect=1&stream=redirected")
    streams = (await leader.call("GET", "/v1/streams", status=200))["streams"]
    assert len(streams) == 6
    for each in streams:
        is_new = each["name"] != "old"
        assert (each["config"]["compression.type"] == "zstd") is is_new
        assert (each["bytes"] < 2000) is is_new


async def test_plain_create_is_still_safe_after_a_sender_created_the_stream(node) -> None:
    await post(node, b"a line")
    async with AsyncClient(node.config.http_url) as log:
        assert (await log.create_stream("logs")).config["compression.type"] == "zstd"
        await log.create_stream("other", {"compression.type": "zstd", "retention.ms": "1d"})
        for name, config in (
            ("logs", {"compression.type": "lz4"}),
            ("other", {"retention.ms": "1d"}),
        ):
            with pytest.raises(StreamExists, match="compression"):
                await log.create_stream(name, config)


async def doctors_notes(node: Any) -> list[str]:
    async with AsyncClient(node.config.http_url) as log:
        survey = Survey({node.config.http_url: await log.cluster()}, {})
    assert not any(each.code == "log_lines" for each in diagnose(survey))
    return [each.reason for each in notes(survey)]


async def test_problems_reach_the_metrics_the_log_and_the_doctor(node, caplog, monkeypatch) -> None:
    await node.create("logs", **{"max.message.bytes": 200})
    await post(node, b"no time")
    assert await doctors_notes(node) == []
    caplog.handler.addFilter(limit := RateLimit())
    for _ in range(3):
        await post(node, b'{"time": 0}\n' + b"x" * 300)
        await post(node, b"a", path=f"{PATH}?strem=logs", status=400)
    odd = [line("x" * 300), line("a", timeUnixNano=str(2**63))]
    partial = (await post(node, export(JSON, odd), JSON, OTLP))["partialSuccess"]
    assert (partial["rejectedLogRecords"], "1 redated" in partial["errorMessage"]) == ("1", True)
    await post(node, b"\xff", PROTOBUF, OTLP, 400, Cute_Stream="app")
    caplog.handler.removeFilter(limit)
    logged = [each for each in caplog.records if each.name == log_tally.__name__]
    assert [(each.levelno, each.stream) for each in logged] == [(logging.WARNING, "logs")] * 3
    async with node.http.get(node.url("/metrics")) as response:
        metrics = await response.text()
    for sample in (
        f'cute_log_lines_total{{outcome="cut",route="{PATH}"}} 3.0',
        f'cute_log_lines_total{{outcome="stored",route="{PATH}"}} 7.0',
        f'cute_log_lines_total{{outcome="rejected",route="{OTLP}"}} 1.0',
        f'cute_log_requests_refused_total{{code="invalid_request",route="{OTLP}"}} 1.0',
    ):
        assert sample in metrics
    of_logs, of_app = await doctors_notes(node)
    assert "cut lines: 3; redated lines: 4; rejected lines: 1; refused requests: 3" in of_logs
    assert "stream app had refused requests: 1, the last with invalid_request" in of_app
    monkeypatch.setattr(log_tally, "_REPORTED_S", 0)
    assert await doctors_notes(node) == []


@pytest.mark.parametrize("cluster", [{"root_token": ROOT}], indirect=True)
async def test_tokens_limit_streams_reports_and_bytes(cluster) -> None:
    leader, follower, _ = cluster
    async with AsyncClient(leader.config.http_url, token=ROOT) as log:
        token = await log.create_token(
            "shop", "write", streams=["logs"], groups=["*"], bytes_per_s=100_000
        )
    bearer = {"Authorization": f"Bearer {token}"}
    await post(follower, b"a", status=401)
    await post(follower, b"a", path=f"{PATH}?stream=other", status=403, **bearer)
    await post(follower, b"a", path=f"{PATH}?stream=_audit", status=403, **bearer)
    seen = await follower.call("GET", "/v1/cluster", status=200, headers=bearer)
    assert [*seen["log_problems"]] == ["logs"]
    await post(follower, gzip.compress(b" " * 20 * MIB + b"\na"), **bearer)
    await post(follower, b"a", status=429, **bearer)


async def test_a_refused_request_is_charged_for_what_it_expanded_to(node, monkeypatch) -> None:
    charged = []
    monkeypatch.setattr(Caller, "charge", lambda _, size: charged.append(size))
    await post(node, gzip.compress(b" " * MIB) * 5 + b"damage", status=400, Content_Encoding="gzip")
    assert 5 * MIB <= sum(charged) < 5 * MIB + KIB  # with the response


def _large(kind: str, size: int) -> tuple[bytes, str, int]:
    """Return a poorly compressible body of up to `size` bytes, its route, and its line count."""
    texts = [random.Random(number).randbytes(50_000).hex() for number in range(size // 100_100)]
    if kind == LINES:
        return "\n".join(texts).encode(), PATH, len(texts)
    if kind == FORM:
        return json.dumps([{"msg": each} for each in texts]).encode(), PATH, len(texts)
    return export(kind, map(line, texts)), OTLP, len(texts)


@pytest.mark.real
@pytest.mark.parametrize("kind", [LINES, FORM, PROTOBUF, JSON])
async def test_a_large_request_is_converted_in_bounded_memory(node, kind, monkeypatch) -> None:
    body, path, count = _large(kind, extent(12, 64) * MIB)
    append, peaks = batches.append_on_leader, []

    async def measure(*arguments: Any) -> Any:
        peaks.append((tracemalloc.get_traced_memory()[1], node.context.bodies.taken))
        tracemalloc.stop()
        return await append(*arguments)

    monkeypatch.setattr(batches, "append_on_leader", measure)
    monkeypatch.setattr(batches, "APPEND_BYTES", MIB // 2)
    monkeypatch.setattr(spool, "MEMORY_BYTES", MIB)

    async def pieces() -> Any:
        for piece in spool.slices(body, 64 * KIB):
            yield piece

    tracemalloc.start()
    try:
        await post(node, pieces(), kind, path)
    finally:
        tracemalloc.stop()
    assert max(peaks[0]) < 8 * MIB
    assert (await node.call("GET", "/v1/streams/logs", status=200))["high_watermark"] == count
    assert (node.context.bodies.taken, node.context.spool_files._value) == (
        0,
        context.SPOOL_FILES_MAX,
    )


EXPORT = b'{"resourceLogs": [{"scopeLogs": [{"logRecords": [%b, {}]}]}]}'
LONG_LINES = {
    "text": (lines.convert, b"%b", b"\x80", 7 * MIB),
    "controls": (lines.convert, b"Jan 31 12:00:00 web shop: %b", b"\x01", 7 * MIB),
    "json": (lines.convert, b'{"msg": "%b"}', b"\x80", 3 * MIB),
    "level": (lines.convert, b'{"log": "{\\"level\\": \\"%b\\"}\\n"}', b"a", 4 * MIB - 99),
    "otlp": (otlp_lines.convert, EXPORT % b'{"body": {"stringValue": "%b"}}', b"\x80", 7 * MIB),
    "severity": (otlp_lines.convert, EXPORT % b'{"severityText": "%b"}', b"a", 7 * MIB),
}


@pytest.mark.real
@pytest.mark.parametrize("parses", [False, True])
@pytest.mark.parametrize("name", LONG_LINES)
def test_a_long_line_takes_bounded_memory(name: str, parses: bool) -> None:
    convert, form, byte, count = LONG_LINES[name]
    body = form % ("😀".encode() + byte * count)  # a string then has four bytes a character
    packer = batches.Packer(MIB, 8 * MIB, 512 * MIB)
    tracemalloc.start()
    try:
        convert(body, packer, is_json=True, clock=Clock() if parses else None)
        packer.flush()
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak < 96 * MIB
    assert packer.counts["stored"] == packer.counts["cut"] + packer.counts["rejected"] == 1


async def test_a_line_of_invalid_bytes_is_whole_if_it_fits_and_else_keeps_its_beginning(
    node,
) -> None:
    body = b"\n".join(b'{"level": "err", "msg": "%b"}' % (b"\x80" * n) for n in (200_000, 2 * MIB))
    assert counts(await post(node, body)) == {"stored": 2, "recoded": 2, "undated": 2, "cut": 1}
    whole, cut = await objects(node)
    assert whole["message"] == r"\x80" * 200_000
    assert (cut["level"], cut["cut"], cut["message"][:800_000]) == ("ERROR", True, whole["message"])


async def test_the_limit_is_64_mib_unless_body_bytes_max_is_set(node) -> None:
    blank = gzip.compress(b" " * MIB)
    await post(node, blank * 64, Content_Encoding="gzip")
    assert (await post(node, blank * 65, status=413))["limit_bytes"] == 64 * MIB
    assert "lines" in (await post(node, b"a\n" * (lines.LINES_MAX + 1), status=413))["detail"]
    node.context.config = replace(node.config, body_bytes_max=8 * MIB)
    for kind, path in ((LINES, PATH), (JSON, OTLP)):
        await post(node, blank * 9, kind, path, 413, Content_Encoding="gzip")


async def test_a_large_request_without_a_file_is_refused_for_a_retry(node) -> None:
    body = gzip.compress(b" " * MIB) * 9
    for _ in range(context.SPOOL_FILES_MAX):
        node.context.spool_files.acquire()
    await post(node, body, status=429)
    await post(node, b"a small one")
    node.context.config = replace(node.config, disk_reserve=1 << 60)
    await post(node, body, status=507)
    await post(node, body, JSON, OTLP, 503, Content_Encoding="gzip")
    node.context.spool_files.release(context.SPOOL_FILES_MAX)


async def test_a_resource_may_expand_a_request_far_beyond_its_size(node) -> None:
    body = export(PROTOBUF, map(line, map(str, range(1000))), pod="x" * 30_000)
    await post(node, body, PROTOBUF, OTLP)
    assert await messages(node) == [*map(str, range(1000))]


async def test_json_in_a_file_rejects_no_record_that_fits(node, monkeypatch) -> None:
    monkeypatch.setattr(spool, "MEMORY_BYTES", 100)
    text = "é" * 200_000  # three times its size in JSON
    assert await post(node, export(JSON, [line(text)]), JSON, OTLP) == {}
    assert await messages(node) == [text]


async def test_a_malformed_large_request_stores_nothing(node, monkeypatch) -> None:
    monkeypatch.setattr(spool, "MEMORY_BYTES", 100)
    monkeypatch.setattr(batches, "RECORDS_MAX", 2)
    good = [line("a")] * 9
    in_protobuf, in_json = export(PROTOBUF, good), export(JSON, good)
    for body in (in_protobuf * 2)[:-1], in_protobuf + protobuf_field(1, b"\x12\x03\x12\x05a") * 2:
        await post(node, body, PROTOBUF, OTLP, 400)
    for body in in_json[:-1], in_json + b"x", export(JSON, [*good, {"traceId": "?"}]), b"[]" * 99:
        await post(node, body, JSON, OTLP, 400)
    assert await node.call("GET", "/v1/streams", status=200) == {"streams": []}
    await post(node, json.dumps(json.loads(in_json), sort_keys=True, indent=1).encode(), JSON, OTLP)
    reordered = in_json.replace(b'"scope"', b'"x"').replace(
        b"}}]}]}]}", b'}}], "scope": {"name": "c"}}]}]}'
    )
    await post(node, reordered, JSON, OTLP)
    assert [each["logger"] for each in await objects(node)] == ["cart"] * 9 + ["c"] * 9


@pytest.mark.parametrize("time_field", [None, "ts", "service", "msg"])
def test_the_path_for_usual_lines_gives_the_same_records(time_field) -> None:
    rng, odd = random.Random(1), ["", None, 7, {"name": "a"}, "x" * 300, "y" * 5000, "\ud83d"]
    usual = {"ts": [MS, TIME, 0], "level": ["err", "INFO", "50", 50, "audit"], "msg": ["é\n"]}
    others = ["time", "severity", "logger", "logger_name", "service", "app", "name", "log", "cut"]
    sent = []
    for _ in range(3000):
        fields = {name: rng.choice(values) for name, values in usual.items()}
        fields |= dict.fromkeys(rng.sample(others, rng.randrange(3)), "a\n")
        if rng.random() < 0.3:
            fields[rng.choice([*fields])] = rng.choice(odd)
        if rng.random() < 0.2:
            fields[rng.choice(["message", "log"])] = fields.pop("msg")
        sent.append(json.dumps(fields).encode())
    slow, fast, usual_count = (
        batches.Packer(4000, MIB, 1 << 30),
        batches.Packer(4000, MIB, 1 << 30),
        0,
    )
    converters = [LineConverter(each, time_field, is_repeatable=True) for each in (slow, fast)]
    for raw in sent:
        converters[0].add(raw)
        if converters[1].add_common_line(raw):
            usual_count += 1
        else:
            converters[1].add(raw)
    slow.flush()
    fast.flush()
    assert (slow.batches, slow.counts) == (fast.batches, fast.counts)
    assert (usual_count > 200) is (time_field in (None, "ts"))


def _odd_line(rng: random.Random, *, in_array: bool) -> bytes:
    """Return a random odd or malformed line; with `in_array`, its quotes and brackets balance."""
    noise = rng.randbytes(rng.choice([1, 20, 3000])).translate(None, b"\n")
    harmless = noise.translate(None, b'"\\')
    values = [
        *(b'{"time": %b}' % each for each in (b"0", b'"soon"', b"1e999", b"[]", b'"\\ud83d"')),
        *(b'{"%b": "%b"}' % (name, harmless) for name in (b"msg", b"level", b"logger", b"time")),
        *(b"{}", b"null", b"NaN", b"[1, [2]]", b'"],{\\""', b"{a: 1}", b'{"log": {"": {}}}'),
        *(
            b'{"MESSAGE": [256]}',
            b'{"level": {}, "cut": 1, "service": []}',
            b'{"%b": 1}' % harmless,
        ),
        b'{"a": %b}' % (b"[" * (depth := rng.choice([50, 2000])) + b"]" * depth),
        b'{"a": %b}' % (b"9" * 5000),
        b'{"msg": "%b"}' % rng.choice([b"\\ud83d\\ude00", b"\\\\", "€".encode()]).__mul__(1000),
    ]
    broken = [b"x" + noise, b'{"msg": "' + noise, b'{"a": [', b"}", b"]", b'"', b"[{", b"{"]
    return rng.choice(values if in_array else values + broken)


@pytest.mark.parametrize("seed", seeds(extent(4, 200)))
async def test_good_lines_are_stored_once_and_in_order_among_odd_ones(
    node, seed, monkeypatch
) -> None:
    rng = random.Random(seed)
    await node.create("logs", **{"max.message.bytes": 2000})
    good, total, reported = [], 0, Counter[str]()
    for _ in range(25):
        monkeypatch.setattr(spool, "MEMORY_BYTES", rng.choice([50, MIB]))
        monkeypatch.setattr(spool, "_WINDOW_BYTES", rng.choice([7, KIB]))
        monkeypatch.setattr(json_scanner, "_WINDOW_BYTES", rng.choice([7, KIB, MIB]))
        monkeypatch.setattr(lines, "PIECE_BYTES", rng.choice([7, MIB]))
        monkeypatch.setattr(batches, "RECORDS_MAX", rng.choice([7, 10_000]))
        form, items = rng.choice([PROTOBUF, JSON, LINES, LINES, "array", "array"]), []
        for _ in range(rng.choice([1, 2, 30])):
            if is_good := rng.random() < 0.6:
                good.append(f"good {len(good)} " + rng.choice(["", "😀", '"},{"', "\\", "a\nb"]))
            if form in (PROTOBUF, JSON):
                odd = [{}, line("x" * 3000), line("a", timeUnixNano=str(2**64 - 1))]
                items.append(line(good[-1]) if is_good else rng.choice(odd))
            elif is_good:
                fields = {"time": MS, "msg": good[-1]}
                items.append(json.dumps(fields, ensure_ascii=rng.random() < 0.5).encode())
            else:
                items.append(_odd_line(rng, in_array=form == "array"))
        if form in (PROTOBUF, JSON):
            body, kind, path = export(form, items), form, OTLP
        elif form == "array":
            body, kind, path = b"[%b]" % rng.choice([b",", b" ,\n"]).join(items), JSON, PATH
        else:
            end = rng.choice([b"\n", b"\r\n", b"\n\n"])
            body, kind, path = end.join([*items, b""]), rng.choice([LINES, TEXT]), PATH
        headers = {}
        if name := rng.choice([None, *COMPRESSORS]):
            body, headers = COMPRESSORS[name](body), {"Content_Encoding": name.split()[0]}
        response = await post(node, body, kind, path, **headers)
        total += len(items)
        if path == PATH:
            assert response["stored"] == len(items), items
            reported.update(counts(response))
        elif form == JSON:
            reported["rejected"] += int(
                response.get("partialSuccess", {}).get("rejectedLogRecords", 0)
            )
        else:
            reported["rejected"] += response[3] if response else 0  # the first field of the first
    found = await objects(node)
    assert [text for each in found if (text := each.get("message", ""))[:4] == "good"] == good
    assert len(found) + reported["rejected"] == total
    for mark in ("cut", "redated", "recoded"):
        assert sum(each.get(mark) is True for each in found) == reported[mark]
    assert node.context.log_tally.lines[OTLP, "rejected"] == reported["rejected"]
