"""Appends of lines and JSON arrays, and gzipped request bodies."""

from __future__ import annotations

import gzip
import json
import tracemalloc
from typing import Any

import pytest

from cute_logger.client import AsyncClient, Record
from cute_logger.node.http.ingest import batches
from cute_logger.node.requests.problems import Problem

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
    append = batches._append

    async def fail_second(*arguments: Any) -> Any:
        if await values(logs):
            raise Problem("unknown_stream", "deleted")
        return await append(*arguments)

    monkeypatch.setattr(batches, "RECORDS_MAX", 2)
    monkeypatch.setattr(batches, "_append", fail_second)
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
    append, refusals = batches._append, ["throttled", "no_leader"]
    redirects = []

    async def refuse_second(request: Any, query: Any, *arguments: Any) -> Any:
        redirects.append(query.redirect)
        if await values(logs) and refusals:
            raise Problem(refusals.pop(), "busy")
        return await append(request, query, *arguments)

    monkeypatch.setattr(batches, "RECORDS_MAX", 2)
    monkeypatch.setattr(batches, "_append", refuse_second)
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
        (sent(b"{}\n" + b"[" * 100_000, LINES), "invalid_request", "nested too deeply"),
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
