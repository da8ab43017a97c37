"""Appends of lines and JSON arrays, and gzipped request bodies."""

from __future__ import annotations

import asyncio
import gc
import gzip
import json
import tracemalloc
from typing import Any

import pytest

from cute_logger.client import AsyncClient, Record
from cute_logger.node.http.ingest import batches
from cute_logger.node.requests.problems import Problem
from support.otlp import COMPRESSORS

pytestmark = pytest.mark.slow

PATH = "/v1/streams/logs/records"
TEXT, LINES, JSON = "text/plain", "application/x-ndjson", "application/json"
MIB = 1 << 20


def sent(body: bytes, kind: str = TEXT, **headers: str) -> dict[str, Any]:
    named = {name.replace("_", "-"): value for name, value in headers.items()}

    async def pieces():  # aiohttp warns of large bytes
        yield body

    return {
        "data": body if len(body) < MIB else pieces(),
        "headers": {"Content-Type": kind} | named,
    }


async def stored(node: Any) -> list[Record]:
    async with AsyncClient(node.config.http_url) as log:
        return [each async for each in log.read_iter("logs")]


async def values(node: Any) -> list[bytes | None]:
    return [each.value for each in await stored(node)]


@pytest.fixture
async def logs(node: Any) -> Any:
    await node.create("logs")
    return node


@pytest.mark.parametrize(
    ("kind", "body", "expected"),
    [
        (TEXT, b"a\n\n \xff\0\rb\nc\r\nd", [b"a", b"", b" \xff\0\rb", b"c\r", b"d"]),
        (TEXT + "; charset=utf-8", b"\xef\xbb\xbfa\r\nb\r\n", [b"a", b"b"]),
        (TEXT, "ü\r\nb".encode("utf-16"), ["ü".encode(), b"b"]),
        (TEXT, gzip.compress(b"a\n") + gzip.compress(b"b\n"), [b"a", b"b"]),
        (TEXT, b'{"records": 3}', [b'{"records": 3}']),
        (
            LINES,
            b'{"a": 1.0}\r\n\n[NaN]\n"\xff\\ud83d"',
            [b'{"a": 1.0}', b"[NaN]", b'"\xff\\ud83d"'],
        ),
        (LINES, b'{"records":[{"value":"a"}]}\n', [b'{"records":[{"value":"a"}]}']),
        (JSON, b'\xef\xbb\xbf [{"a": 1e2},\n"b", null]', [b'{"a": 1e2}', b'"b"', b"null"]),
        (JSON, gzip.compress(b" [1, 2]", mtime=0), [b"1", b"2"]),
    ],
)
async def test_each_line_or_element_becomes_a_record(logs, kind, body, expected) -> None:
    receipt = await logs.call("POST", PATH, status=200, **sent(body, kind))
    assert (receipt["first_offset"], receipt["count"]) == (0, len(expected))
    assert await values(logs) == expected


async def test_syslog_ng_needs_no_content_type_and_may_send_an_empty_message(logs) -> None:
    form, agent = "application/x-www-form-urlencoded", "syslog-ng 3.38.1/libcurl 7.88.1"
    await logs.call("POST", PATH, status=200, **sent(b"a=b c", form, User_Agent=agent))
    await logs.call("POST", PATH, status=204, **sent(b"", form, User_Agent=agent))
    await logs.refused("POST", PATH, "invalid_request", **sent(b"a=b c", form))
    await logs.refused("POST", "/v1/streams/other/records", "unknown_stream", **sent(b""))
    assert await values(logs) == [b"a=b c"]


async def test_fields_give_key_and_time_in_a_compacted_stream(node) -> None:
    await node.create("logs", **{"cleanup.policy": "compact"})
    times = ["2026-01-31T12:00:00.123456789Z", 1769860800.123456, 1769860800123, 1769860800]
    body = json.dumps([{"id": at, "at": time} for at, time in enumerate(times)]).encode()
    await node.refused("POST", PATH, "invalid_request", **sent(body, JSON))
    path = f"{PATH}?key_field=id&time_field=at"
    await node.call("POST", path, status=200, **sent(body, JSON))
    found = [(each.key, each.timestamp - 1769860800000) for each in await stored(node)]
    assert found == [(b"0", 123), (b"1", 123), (b"2", 123), (b"3", 0)]
    for line, reason in [
        (b'{"id": 1, "at": "2026-01-31 12:00"}', "has no time zone"),
        (b'{"id": 1, "at": "2026-02-31 12:00Z"}', "the day does not exist"),
        (b'{"id": 1, "time": 1769860800}', "unknown field"),
        (b"[1]", "is not a JSON object"),
    ]:
        problem = await node.refused("POST", path, "invalid_request", **sent(b"\n" + line, LINES))
        assert problem["detail"].startswith("body: line 2: ")
        assert reason in problem["detail"]
    await node.refused("POST", f"{PATH}?key_field=%FF", "invalid_request", **sent(b"{}", LINES))
    await node.refused("POST", f"{PATH}?key_field=%FF", "invalid_request", **sent(body, JSON))
    await node.refused("POST", path, "invalid_request", json={"records": [{"value": "a"}]})


async def test_a_follower_converts_splits_and_forwards(cluster) -> None:
    leader, follower, _ = cluster
    lines = [b"%d" % number for number in range(10_001)] + [b"x" * 900_000] * 5
    body = sent(gzip.compress(b"\n".join(lines), 1), Content_Encoding="gzip")
    await follower.refused("POST", PATH, "unknown_stream", **body)
    await follower.call("POST", f"{PATH}?redirect=1", status=307, allow_redirects=False, **body)
    receipt = await follower.call("POST", f"{PATH}?create=1", status=200, **body)
    assert [receipt[name] for name in ("first_offset", "last_offset", "count")] == [
        *(0, 10_005, 10_006)
    ]
    once = sent(b"[1]", JSON, Idempotency_Key="k")
    await follower.refused("POST", f"{PATH}?if_offset=0", "condition_failed", **once)
    for node, is_duplicate in ((follower, False), (leader, True)):
        assert (await node.call("POST", PATH, status=200, **once))["duplicate"] is is_duplicate
    ordinary = sent(gzip.compress(b'{"records":[{"value":"z"}]}'), JSON, Content_Encoding="gzip")
    await follower.call("POST", PATH, status=200, **ordinary)
    assert await values(leader) == [*lines, b"1", b"z"]
    assert [node.context.bodies.taken for node in cluster] == [0, 0, 0]


async def test_a_failure_after_the_first_batch_is_not_reported_as_a_refusal(
    logs, monkeypatch
) -> None:
    append = batches.append_on_leader

    async def fail_second(*arguments: Any) -> Any:
        if await values(logs):
            raise Problem("unknown_stream", "deleted")
        return await append(*arguments)

    monkeypatch.setattr(batches, "RECORDS_MAX", 2)
    monkeypatch.setattr(batches, "append_on_leader", fail_second)
    await logs.refused("POST", PATH, "batch_too_large", **sent(b"a\nb\nc", Idempotency_Key="k"))
    problem = await logs.refused("POST", PATH, "outcome_unknown", **sent(b"a\nb\nc"))
    assert problem["detail"] == "the first 2 records were appended, then: deleted"


async def test_a_line_without_a_key_keeps_the_whole_body_out_of_a_compacted_stream(
    node, monkeypatch
) -> None:
    monkeypatch.setattr(batches, "RECORDS_MAX", 2)
    await node.create("logs", **{"cleanup.policy": "compact"})
    body = sent(b'[{"id": 1}, {"id": 2}, {"id": null}]', JSON)
    problem = await node.refused("POST", f"{PATH}?key_field=id", "invalid_request", **body)
    assert "element 3: has no key" in problem["detail"]
    assert await values(node) == []


async def test_later_batches_outlast_refusals_that_pass(logs, monkeypatch) -> None:
    append, refusals = batches.append_on_leader, ["throttled", "no_leader"]
    redirects = []

    async def refuse_second(request: Any, query: Any, *arguments: Any) -> Any:
        redirects.append(query.redirect)
        if await values(logs) and refusals:
            raise Problem(refusals.pop(), "busy")
        return await append(request, query, *arguments)

    monkeypatch.setattr(batches, "RECORDS_MAX", 2)
    monkeypatch.setattr(batches, "append_on_leader", refuse_second)
    await logs.call("POST", f"{PATH}?redirect=1", status=200, **sent(b"a\nb\nc"))
    assert await values(logs) == [b"a", b"b", b"c"]
    assert redirects == [1, 0, 0, 0]  # a redirect would have the first batch sent again


@pytest.mark.parametrize("cluster", [{"root_token": "the-root-token"}], indirect=True)
async def test_a_quota_admits_a_split_body_once(cluster, monkeypatch) -> None:
    leader, follower, _ = cluster
    monkeypatch.setattr(batches, "RECORDS_MAX", 2)
    async with AsyncClient(leader.config.http_url, token="the-root-token") as log:
        token = await log.create_token("shipper", "write", bytes_per_s=1000)
    body = sent((b"x" * 50_000 + b"\n") * 3, Authorization=f"Bearer {token}")
    receipt = await follower.call("POST", f"{PATH}?create=1&timeout_ms=3000", status=200, **body)
    assert receipt["count"] == 3
    body["headers"]["Cute-Continued"] = "forged"
    await leader.refused("POST", PATH, "throttled", **body)


@pytest.mark.parametrize("cluster", [{"body_bytes_max": 4096}], indirect=True)
async def test_a_follower_keeps_its_batches_within_the_body_size_limit(cluster) -> None:
    leader, follower, _ = cluster
    await follower.call("POST", f"{PATH}?create=1", status=200, **sent(b"a\n" * 2000))
    assert await values(leader) == [b"a"] * 2000


async def test_fields_are_found_in_all_lines_that_loggers_write(logs) -> None:
    rests = [b'"a": NaN', b'"a": "\\ud83d"', b'"\xff": -Infinity']
    lines = [b'{"id": 1.50, "at": 1769860800.123, %b}' % rest for rest in rests]
    path = f"{PATH}?key_field=id&time_field=at"
    await logs.call("POST", path, status=200, **sent(b"\n".join(lines), LINES))
    found = [(each.key, each.timestamp, each.value) for each in await stored(logs)]
    assert found == [(b"1.50", 1769860800123, line) for line in lines]


@pytest.mark.parametrize("record", [{"value": "a"}, {"value": "a" * 100_000}, {"valeu": "a"}])
async def test_an_ordinary_append_sent_as_text_is_refused(logs, record) -> None:
    body = json.dumps({"records": [record]}, indent=1).encode()
    problem = await logs.refused("POST", PATH, "invalid_request", **sent(body))
    assert problem["field"] == "Content-Type"


async def test_gzip_works_on_other_routes(node) -> None:
    body = gzip.compress(b'{"config": {"retention.ms": 5000}}')
    info = await node.call(
        "PUT", "/v1/streams/logs", status=201, **sent(body, JSON, Content_Encoding="GZIP")
    )
    assert info["config"]["retention.ms"] == 5000


@pytest.mark.real
async def test_bad_bodies_are_refused_in_bounded_memory_and_store_nothing(logs) -> None:
    bomb, zipped = gzip.compress(bytes(MIB)) * 1000, {"Content_Encoding": "gzip"}
    cases = [
        (sent(bomb, **zipped), "batch_too_large", "body_bytes_max"),
        (sent(bomb), "batch_too_large", "body_bytes_max"),
        (sent(gzip.compress(b"") * 30_000, **zipped), "invalid_request", "gzip members"),
        (sent(gzip.compress(b"a\n" * 99)[:-4], **zipped), "invalid_request", "truncated"),
        (sent(gzip.compress(b"a") + b"junk", **zipped), "invalid_request", "damaged"),
        (sent(b"a", Content_Encoding="br"), "invalid_request", "expected gzip"),
        (sent(b"\n" * 4 * MIB), "batch_too_large", "lines"),
        (sent(b"a\n" + b"x" * (MIB + 1)), "record_too_large", "line 2"),
        (sent(b'{}\n{"a":', LINES), "invalid_request", "line 2: is not valid JSON"),
        (sent(b"{}\n" + b"[" * 900_000, LINES), "invalid_request", "nested too deeply"),
        (sent(bomb, JSON), "batch_too_large", "body_bytes_max"),
        (sent(gzip.compress(b'{"records": []}'), JSON), "invalid_request", "Content-Encoding"),
        (sent(b" [ ]", JSON), "invalid_request", "empty array"),
        (sent(b"[1, 2", JSON), "invalid_request", "unexpected end"),
        (sent(b"[" * MIB, JSON), "invalid_request", "not valid JSON"),
        (sent(b"[" + b"0," * 2 * MIB + b"0]", JSON), "batch_too_large", "JSON values"),
    ]
    tracemalloc.start()
    try:
        for options, code, reason in cases:
            assert reason in (await logs.refused("POST", PATH, code, **options))["detail"]
        assert tracemalloc.get_traced_memory()[1] < 40 * MIB
    finally:
        tracemalloc.stop()
    assert (await values(logs), logs.context.bodies.taken) == ([], 0)


@pytest.mark.parametrize(
    "browser",
    [
        {"Origin": "https://other.example"},
        {"Origin": "null"},
        {"Sec_Fetch_Site": "cross-site"},
        {"Host": "rebound.example", "User_Agent": "Mozilla/5.0"},
    ],
)
async def test_a_foreign_page_cannot_append_text(logs, browser) -> None:
    await logs.refused("POST", PATH, "forbidden", **sent(b"a", **browser))
    assert await values(logs) == []


NOON = 1_769_860_800_000


@pytest.mark.parametrize(
    "written",
    [
        '"1769860800123456"',
        "1769860800123456789",
        "1769860800123.456",
        "1.769860800123456E9",
        "1.769860800123e+12",
        '"2026-01-31 07:00:00.123 -05:00"',
        '"2026-01-31 13:00:00,123 +0100"',
        '"2026-01-31T12:00:00.1239999999Z"',
        '"2026-01-31 13:00:00.123 +0100 CET"',
        '"31/Jan/2026:13:00:00.123 +0100"',
    ],
)
async def test_time_field_takes_the_forms_that_loggers_write(logs, written) -> None:
    body = sent(f'{{"at": {written}}}'.encode(), LINES)
    await logs.call("POST", f"{PATH}?time_field=at", status=200, **body)
    assert [each.timestamp for each in await stored(logs)] == [NOON + 123]


async def test_time_field_refuses_relative_times_and_dates_as_digits(logs) -> None:
    relative = ["-10m", "now", "3 days ago", "yesterday 09:00Z", "09:00Z", "10m"]
    digits = [20260131120000, "20260131120000", 202601311200, 20260131120000123, 20260131120000.5]
    for written in [*relative, *digits, 1e300, -1769860800]:
        body = sent(json.dumps([{"at": written}]).encode(), JSON)
        problem = await logs.refused("POST", f"{PATH}?time_field=at", "invalid_request", **body)
        assert "-10m" not in problem["detail"].replace(repr(written), "")


@pytest.mark.real
async def test_refused_lines_leave_nothing_in_memory(logs) -> None:
    many = [{f"id-{n}-{each}": 1 for each in range(3000)} for n in range(5)]
    long = [{f"{n}{'x' * 200_000}": 1} for n in range(20)]
    bodies = [sent(json.dumps(each).encode(), LINES) for each in many + long]
    tracemalloc.start()
    try:
        for body in bodies:
            await logs.refused("POST", f"{PATH}?time_field=at", "invalid_request", **body)
        gc.collect()
        assert tracemalloc.get_traced_memory()[0] < MIB
    finally:
        tracemalloc.stop()


@pytest.mark.real
async def test_long_lists_of_streams_leave_little_in_memory(logs) -> None:
    tracemalloc.start()
    try:
        for number in range(45):
            names = ",".join(f"{number}-{each}".ljust(200, "x") for each in range(500))
            await logs.call("QUERY", "/v1/log", status=200, data=f"streams={names}")
        gc.collect()
        assert tracemalloc.get_traced_memory()[0] < 7 * MIB
    finally:
        tracemalloc.stop()


@pytest.mark.parametrize(
    ("method", "target", "header"),
    [
        ("GET", PATH, b"Cute-Stream-Id: \xff"),
        ("GET", f"{PATH}?stream_id=%ff", b"A: b"),
        ("POST", f"{PATH}?if=%ff", b"A: b"),
        ("POST", f"{PATH}?if=%7B%22%ff%22:1%7D", b"A: b"),
    ],
)
async def test_parameters_that_are_not_utf_8_are_refused(logs, method, target, header) -> None:
    reader, writer = await asyncio.open_connection(*logs.config.http)
    head = f"{method} {target} HTTP/1.1\r\nHost: localhost\r\nContent-Type: {TEXT}\r\n".encode()
    writer.write(head + header + b"\r\nContent-Length: 1\r\n\r\na")
    try:
        assert await reader.readline() == b"HTTP/1.1 400 Bad Request\r\n"
    finally:
        writer.close()


async def test_an_array_may_have_any_number_of_nested_values(logs) -> None:
    element = b"[%b]" % b",".join([b"0"] * 1000)
    await logs.call("POST", PATH, status=200, **sent(b"[%b]" % b",".join([element] * 800), JSON))
    assert await values(logs) == [element] * 800


async def test_an_array_takes_the_values_that_json_lines_take(logs) -> None:
    elements = [b'{"a": "thanks \\ud83d"}', b'"\\ude00 ],"', b'["\xff"]', b"NaN", b"[-Infinity]"]
    await logs.call("POST", PATH, status=200, **sent(b"[%b]" % b" ,\n".join(elements), JSON))
    assert await values(logs) == elements
    for body in (b"[NaN,]", b"[NaN 1]", b"[NaN, nan]", b"[NaN] 1", b"[NaN, {]}", b"[NaN}"):
        await logs.refused("POST", PATH, "invalid_request", **sent(body, JSON))


@pytest.mark.parametrize(
    "body",
    [b'{"a": 1}\n{"a": 2}\n', b'\xef\xbb\xbf{"records": 1}\r\n{}', b'{"a": 1}\n', b"[1]\n[2]"],
)
async def test_json_lines_sent_as_json_are_refused_with_their_media_type(logs, body) -> None:
    problem = await logs.refused("POST", PATH, "invalid_request", **sent(body, JSON))
    assert LINES in problem["detail"]


@pytest.mark.parametrize("encoding", COMPRESSORS)
async def test_a_compressed_body_is_stored_whole_or_refused(logs, encoding) -> None:
    compress, named = COMPRESSORS[encoding], {"Content_Encoding": encoding.split()[0]}
    lines = [b"%06d" % number * 100 for number in range(1000)]
    body = compress(b"\n".join(lines))
    for wrong in (body[:-5], body + b"junk"):
        await logs.refused("POST", PATH, "invalid_request", **sent(wrong, **named))
    await logs.refused("POST", PATH, "batch_too_large", **sent(compress(bytes(9 * MIB)), **named))
    await logs.call("POST", PATH, status=200, **sent(body, **named))
    assert await values(logs) == lines
