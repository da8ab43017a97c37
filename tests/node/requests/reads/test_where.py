"""`where`, `level` and counts over HTTP and in Python: syntax, errors, bounds, tails and quotas."""

from __future__ import annotations

import asyncio
import json
from collections.abc import AsyncIterator
from contextlib import aclosing
from datetime import timedelta
from typing import Any
from urllib.parse import quote

import pytest
from aiokafka import AIOKafkaProducer

from cute_logger.client import AsyncClient, Client, Count, NoMatch, Record
from cute_logger.client.api import counts
from cute_logger.common.where import parse_where, parse_words, where_text
from cute_logger.node.requests.reads import scan_budget
from cute_logger.replication.api import scan_slots
from cute_logger.replication.api.reads import Reads
from cute_logger.replication.streams.search import scan, search, tally

from ...http.test_compaction import compacted
from ..admission.test_access import ROOT
from .test_expanding_reads import bounded_callbacks

BASE = 1_769_000_040_000
LOGS = "/v1/streams/logs"
LEVELS = ["INFO", "warn", "ERROR", "DEBUG"]
COUNT = 40


def line(number: int) -> Record:
    fields = {
        "n": number,
        "level": LEVELS[number % 4],
        "service": ["shop", "mail"][number % 3 == 0],
    }
    return Record(json.dumps(fields), timestamp=BASE + 10_000 * number)


def numbers(records: Any) -> list[int]:
    return [record.json()["n"] for record in records]


@pytest.fixture
async def log(node) -> AsyncIterator[AsyncClient]:
    async with AsyncClient(node.config.http_url) as client:
        await client.create_stream("logs", {"compression.type": "zstd"})
        for first in range(0, COUNT, 8):
            await client.produce("logs", [*map(line, range(first, first + 8))])
        yield client


@pytest.mark.parametrize(
    ("words", "text"),
    [
        (["a=1,b", "AND", "c!=", "Or", "d==e"], "a=1,b c!= or d==e"),
        (["message=no pears", 'size=5"', "b=6"], 'message="no pears" size="5\\"" b=6'),
        (['a="1","x,y",z', "user name=ann", '"a!"!=b'], 'a="1","x,y",z "user name"=ann "a!"!=b'),
        (["url=/a?b!=c", "header:a-b[]=x"], "url=/a?b!=c header:a-b[]=x"),
    ],
)
def test_words_of_a_shell_become_an_equivalent_filter(words: list[str], text: str) -> None:
    assert where_text(parse_words(words)) == where_text(parse_where(text)) == text


@pytest.mark.parametrize(
    ("field", "text", "detail"),
    [
        ("where", "timeout", "expected NAME=VALUE"),
        ("where", 'message="no pears', "Quote a value"),
        ("where", "a=1 or", "must be between terms"),
        ("where", "status=~5.. a~=1", "expected a name and then =, !=, <"),
        ("where", "status>=5xx", "expected one number after >="),
        ("where", "status >= 500", "no spaces around it"),
        ("excludes", "", "would exclude every record"),
        ("excludes", "x" * 4097, "at most 4096 characters"),
        ("where", "=1", "expected a name"),
        ("where", '""=1', "expected a name"),
        ("where", "/a~2=1", "escape ~ as ~0"),
        ("where", "header:=1", "expected key, header:NAME"),
        ("where", "a=" + "x" * 4095, "at most 4096 characters"),
        ("where", "a=1 " * 101, "at most 100 terms"),
        ("where", " ".join(f"a{n}=1" for n in range(17)), "at most 16 different names"),
        ("level", "loud", "expected one of trace, debug, info, warning, error, critical"),
    ],
    ids=lambda each: each[:20],
)
async def test_invalid_filter_is_refused_everywhere(node, log, field, text, detail) -> None:
    asked = [("POST", f"{LOGS}/search", {"json": {field: text}})]
    paths = [f"{LOGS}/records?", "/v1/log?", f"{LOGS}/counts?", f"{LOGS}/search?index=i&eq=a&"]
    asked += [("GET", f"{path}{field}={quote(text)}", {}) for path in paths]
    for method, path, options in asked:
        problem = await node.refused(method, path, "invalid_request", **options)
        assert (problem["field"], detail in problem["detail"]) == (field, True), problem


async def test_invalid_options_are_refused(node, log) -> None:
    for query in ("step=0", "step=1y", "step=soon", "by=", "by=/~", "by=%FF", "where=a=%FF"):
        problem = await node.refused("GET", f"{LOGS}/counts?{query}", "invalid_request")
        assert problem["field"] == query.partition("=")[0]
    batches = {"Accept": "application/vnd.cute.batch"}
    for query in ("level=info", "excludes=a"):
        await node.refused("GET", f"{LOGS}/records?{query}", "invalid_request", headers=batches)
    with pytest.raises(ValueError, match="excludes: expected a text"):
        await log.read("logs", excludes="")
    await node.refused("POST", f"{LOGS}/search", "invalid_request", json={"contains": "a"})
    with pytest.raises(TypeError, match="where: expected str, got dict"):
        await log.read("logs", where={"level": "ERROR"})
    with pytest.raises(ValueError, match="step: '5' has no unit"):
        await log.count("logs", step="5")


async def test_only_a_search_uses_indexes_and_names_prefer_them(node, log, monkeypatch) -> None:
    await log.create_index("logs", "who", "value:/service")
    await log.create_index("logs", "n", "value:/level")
    while (await log.index("logs", "who")).coverage + (await log.index("logs", "n")).coverage < 2:
        await asyncio.sleep(0.01)
    assert numbers(await log.read("logs", where="who=mail n=ERROR")) == [6, 18, 30]
    hits = log.search("logs", "who", prefix="ma", where="/n!=6", level="error")
    assert numbers([each async for each in hits]) == [18, 30]
    hits = log.search("logs", "who", eq="mail", where="/n<10", excludes="warn")
    assert numbers([each async for each in hits]) == [0, 3, 6]
    monkeypatch.delattr(scan, "matches")
    for where in ("who=mail n=ERROR", "service=mail level!=INFO,warn,DEBUG"):
        assert numbers((await log.query("logs", where=where)).records) == [6, 18, 30]
    assert numbers((await log.query("logs", where="who=mail /n>33")).records) == [36, 39]
    result = await log.query("logs", {"who": "mail"}, where="/n=3 or /n=4")
    assert numbers(result.records) == [3]
    assert result.condition.items == NoMatch.any({"who": "mail"}).items
    body = {"where": 'service=mail and "a b"!="x",1 OR who=shop'}
    assert (await node.call("POST", f"{LOGS}/search", status=200, json=body))["terms"] == [
        [
            {"name": "service", "text": "service=mail", "indexed": True},
            {"name": "a b", "text": '"a b"!="x",1', "indexed": False},
        ],
        [{"name": "who", "text": "who=shop", "indexed": True}],
    ]


async def test_pages_of_a_count_share_one_snapshot_and_one_question(node, log, monkeypatch) -> None:
    monkeypatch.setattr(tally, "ENTRIES_MAX", 1)
    path = f"{LOGS}/counts?by=n&step=1m"
    pages = [await node.call("GET", path, status=200)]
    await log.produce("logs", [line(COUNT)])
    for other in ("counts?by=level&step=1m", "counts?by=n", "counts?by=n&step=1m&where=a=1"):
        await node.refused("GET", f"{LOGS}/{other}&cursor={pages[0]['cursor']}", "invalid_request")
    while cursor := pages[-1]["cursor"]:
        pages.append(await node.call("GET", f"{path}&cursor={cursor}", status=200))
    assert len(pages) == COUNT // 8
    assert [each for page in pages for each in page["counts"]] == [
        {"time": BASE + number // 6 * 60_000, "value": number, "count": 1}
        for number in range(COUNT)
    ]


async def test_counts_are_bounded_by_their_values(node, log, monkeypatch) -> None:
    values = [json.dumps({"v": f"{number}" + "x" * 200_000}) for number in range(12)]
    await log.produce("large", values, create=True, compression="zstd")
    page = await node.call("GET", "/v1/streams/large/counts?by=v", status=200)
    assert (len(page["counts"]), bool(page["cursor"])) == (6, True)
    assert len((await log.count("large", by="v")).entries) == 12
    monkeypatch.setattr(counts, "ENTRIES_MAX", 10)
    with pytest.raises(ValueError, match="exceeds 10 entries"):
        await log.count("large", by="v")


async def test_count_keeps_odd_values_apart(log) -> None:
    odd = [b"null", b"true", b"1", b"1.0", b'"1"', b'"\xff"', b"1e999", b"[1]"]
    await log.produce("odd", [b'{"v": %b}' % each for each in odd], create=True)
    assert repr((await log.count("odd", by="v")).entries) == repr(
        [
            Count(None, 1, 2),
            *[Count(None, each, 1) for each in ("1", "inf", None)],
            Count(None, None, 1, is_missing=True),
            *[Count(None, each, 1) for each in (True, b"\xff")],
        ]
    )


async def test_rare_text_is_found_in_every_spelling(log) -> None:
    rare = [b'{"v": "shop"}', b'{"v": "\\u0073hop"}', b"\x81\xa1v\xa4shop", b'{"w": "shop"}', None]
    await log.produce("rare", [*map(Record, rare + [b'{"v": "mail"}'] * 100)], create=True)
    for where in ("v=shop", "/v/*=shop"):
        assert [each.offset for each in await log.read("rare", where=where)] == [0, 1, 2]
        assert (await log.count("rare", where=where)).total == 3


async def test_sync_client_filters_and_counts(node, log) -> None:
    def ask() -> None:
        with Client(node.config.http_url) as sync:
            assert numbers(sync.read_iter("logs", where="service=mail", level="ERR")) == [6, 18, 30]
            assert sync.count("logs", where="level=nothing").total == 0
            # Buckets are whole, but only the records in the range count.
            times = {"from_time": BASE + 50_000, "to_time": BASE + 130_000}
            found = sync.count("logs", step=timedelta(minutes=1), **times).entries
            assert found == [Count(BASE + 60_000 * n, None, c) for n, c in enumerate([1, 6, 1])]

    await asyncio.to_thread(ask)


@pytest.mark.parametrize(
    "options",
    [
        {"where": "service!=mail", "level": "warning"},
        {"where": "n>40 n<=41 or n>=45 n<47", "excludes": "MAIL", "ignore_case": True},
    ],
)
async def test_tails_filter_new_records(log, options: dict[str, Any]) -> None:
    async def two(records: Any) -> list[int]:
        async with aclosing(records):
            return numbers([await anext(records), await anext(records)])

    tails = asyncio.gather(
        two(log.tail("logs", COUNT, **options)),
        two(log.tail_log("*", log.session_token, **options)),
    )
    for number in range(COUNT, COUNT + 10):
        await log.produce("logs", [line(number)])
    assert await asyncio.wait_for(tails, 60) == [[41, 46], [41, 46]]


@pytest.mark.parametrize("path", [f"{LOGS}/records?offset={COUNT}", "/v1/log?after={after}"])
async def test_event_streams_with_different_filters_share_no_feed(node, log, path: str) -> None:
    path, headers = path.format(after=log.session_token), {"Accept": "application/x-ndjson"}
    filters = {"where=n=43": 43, "where=n=44": 44, "level=warn": 41, "level=error": 42}
    filters |= {"where=n>42": 43, "where=n>=42": 42, "where=n<42": 40}
    filters |= {"excludes=INFO": 41, "excludes=shop": 42, "contains=shop": 40}
    responses = [await node.http.get(node.url(f"{path}&{f}"), headers=headers) for f in filters]
    for response in responses:
        assert json.loads(await response.content.readline())["event"] == "heartbeat"
    await log.produce("logs", [*map(line, range(COUNT, COUNT + 5))])
    async with asyncio.timeout(60):
        for response, offset in zip(responses, filters.values(), strict=True):
            while (event := json.loads(await response.content.readline()))["event"] != "record":
                pass
            assert event["offset"] == offset
            response.close()


async def test_long_polls_with_different_filters_share_no_page(node, log) -> None:
    filters = {"": 40, "&contains=shop": 40, "&excludes=shop": 42, "&excludes=INFO": 41}
    path = f"{LOGS}/records?offset={COUNT}&wait_ms=60000"
    polls = asyncio.gather(*[node.call("GET", path + each, status=200) for each in filters])
    await node.call("GET", LOGS, status=200)
    await log.produce("logs", [*map(line, range(COUNT, COUNT + 5))])
    assert [page["records"][0]["offset"] for page in await polls] == [*filters.values()]


async def test_kafka_batches_are_filtered_and_counted(node, log) -> None:
    server = node.config.http_url.removeprefix("http://")
    async with AIOKafkaProducer(bootstrap_servers=server, compression_type="gzip") as producer:
        for number in range(COUNT, COUNT + 8):
            await producer.send("logs", line(number).value.encode(), headers=[("by", b"kafka")])
    where = "level=ERROR header:by=kafka"
    assert numbers(await log.read("logs", where=where)) == [42, 46]
    assert numbers((await log.query("logs", where=where)).records) == [42, 46]
    assert (await log.count("logs", level="error")).total == 12
    assert numbers(await log.read("logs", where="n>=44", excludes="mail")) == [44, 46, 47]
    assert numbers(await log.read("logs", COUNT, contains="ERROR", excludes="mail")) == [46]


async def test_compacted_and_trimmed_records_do_not_count(start_node) -> None:
    node = await compacted(start_node)
    async with AsyncClient(node.config.http_url) as log:
        await log.trim("state", (await log.read("state"))[1].offset)
        kept = [each.offset for each in await log.read("state")]
        assert [each.offset for each in await log.read("state", where="a!=b")] == kept
        assert [each.offset for each in (await log.query("state", where="a!=b")).records] == kept
        assert (await log.count("state")).total == len(kept)


async def test_scans_give_way_to_writes_and_end_a_late_page(node, log, monkeypatch) -> None:
    turns, give_way = [], Reads.yield_to_writes
    monkeypatch.setattr(Reads, "yield_to_writes", lambda reads: turns.append(1) or give_way(reads))
    monkeypatch.setattr(scan, "PIECE_BYTES", 1)
    monkeypatch.setattr(scan_slots, "SLICE_S", 0)
    monkeypatch.setattr(scan_budget, "ON_LOOP_BYTES", 0)
    assert (await log.count("logs")).total == COUNT
    assert len(turns) == COUNT // 8
    monkeypatch.setattr(search, "PAGE_S", -1)
    assert (await node.call("GET", f"{LOGS}/counts", status=200))["counts"] == [{"count": 8}]
    assert numbers((await log.query("logs", where="n=3,39")).records) == [3, 39]


@pytest.mark.real
async def test_values_that_are_slow_to_parse_do_not_hold_the_loop(node, log) -> None:
    slow = b'{"x": NaN' + b', "": 1' * 20_000 + b', "n": 1}'
    await log.produce("slow", slow, create=True, compression="zstd")
    with bounded_callbacks():
        for where in ("n=1", "/n/*=1"):
            assert len(await log.read("slow", where=where)) == 1
            assert len(await log.read_log("slow", where=where)) == 1
            assert (await log.count("slow", where=where)).total == 1


async def test_scanned_bytes_count_against_a_quota(start_node, tmp_path) -> None:
    (root := tmp_path / "root").touch(mode=0o600)
    root.write_text(ROOT)
    node = await start_node(root_token_file=str(root))
    events = {"Accept": "application/x-ndjson"}
    async with AsyncClient(node.config.http_url, token=ROOT) as log:
        await log.create_stream("logs")
        await log.create_index("logs", "k", "key")
        await log.produce("logs", [Record(b"x" * 1000, "k")] * 100, compression="zstd")
        for number, (path, options, status) in enumerate(
            [
                (f"{LOGS}/records?contains=none", {}, 200),
                (f"{LOGS}/records?where=a=1", {}, 429),
                (f"{LOGS}/records?excludes=x", {}, 429),
                (f"{LOGS}/records?where=a=1&key=k", {}, 429),
                (f"{LOGS}/records?level=info&order=desc", {}, 429),
                (f"{LOGS}/records?where=a=1&wait_ms=1", {}, 429),
                (f"{LOGS}/records?where=a=1", {"headers": events}, 429),
                ("/v1/log?where=a=1", {}, 429),
                ("/v1/log?where=a=1", {"headers": events}, 429),
                (f"{LOGS}/search?index=k&eq=k&where=a=1", {}, 429),
                (f"{LOGS}/search?partition=all", {"json": {"where": "a=1"}}, 429),
                (f"{LOGS}/search", {"json": {"where": "k=k a=1"}}, 429),
                (f"{LOGS}/counts", {}, 429),
            ]
        ):
            token = await log.create_token(f"t{number}", "read", bytes_per_s=1000)
            own = {"Authorization": f"Bearer {token}"}
            method, headers = "POST" if "json" in options else "GET", options.pop("headers", {})
            first = node.http.request(method, node.url(path), headers=own | headers, **options)
            async with first as response, asyncio.timeout(60):
                assert response.status == 200
                while True:  # an event stream scans after its response has begun
                    async with node.http.get(node.url(LOGS), headers=own) as second:
                        if not headers or int(second.headers.get("Retry-After", 0)) > 30:
                            break
                    await asyncio.sleep(0.01)
            assert second.status == status, path

        token = await log.create_token("own", "read", streams=["other*"], groups=["*"])
        await log.produce("other", "a", create=True)
    async with AsyncClient(node.config.http_url, token=token) as log:
        assert (await log.count("*")).total == 1
